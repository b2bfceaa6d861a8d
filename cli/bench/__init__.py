"""`danube-raft bench`: measures the server capacity of a cluster. Start reading at `command.py`."""
