"""`danube-raft import`: loads keys from a dump (`dump_format.py`) or from a running etcd (`live_import.py`).

Start reading at `command.py`. A dump is written by the planner of `restore/`, and `export` shares its format.
"""
