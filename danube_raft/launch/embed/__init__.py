"""Starts nodes from a Python application: an embedded node (`node.py`) or a local cluster (`local_cluster.py`)."""
