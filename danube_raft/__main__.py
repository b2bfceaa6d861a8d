"""Entry point of `python -m danube_raft`, which is equivalent to the `danube-raft` command."""

from __future__ import annotations

from danube_raft_cli.__main__ import main

if __name__ == "__main__":
    main()
