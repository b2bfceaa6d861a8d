"""The supervisor: starts, monitors and restarts a node's processes. Start at `supervisor.py`."""
