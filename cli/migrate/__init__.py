"""`danube-raft import`: loads keys from a file (`file_import.py`) or from a running etcd (`live_import.py`).

Start reading at `command.py`. `copying/` has the format of the files, and the planner.
"""
