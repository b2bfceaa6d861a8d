"""Makes `python -m danube_raft_cli` equivalent to `danube-raft`."""

from __future__ import annotations

from .main import main

if __name__ == "__main__":
    main()
