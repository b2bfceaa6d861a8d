"""The `danube-raft` command-line tool, installed as the package `danube_raft_cli`. Start reading at `main.py`."""
