"""Makes `python -m danube_raft_cli.etcd_command` equivalent to `danube-raft-etcd`."""

from __future__ import annotations

from .main import main

if __name__ == "__main__":
    main()
