"""The entry point of `danube-raft-etcd`, also with `python -m`: what must precede the slow imports of `main.py`."""

from __future__ import annotations

from danube_raft.node.system.unused_signals import ignore_unused_signals


def main() -> None:
    """Run the command and exit."""
    ignore_unused_signals()

    from .main import main as run_command

    run_command()


if __name__ == "__main__":
    main()
