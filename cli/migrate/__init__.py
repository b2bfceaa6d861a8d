"""`danube-raft import`: loads keys from a dump (`dump_format.py`) or from a running etcd (`live_import.py`).

Start reading at `command.py`. `export` and `restore` share the format, `key_kinds.py` and `omissions.py`.
"""
