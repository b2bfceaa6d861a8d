"""Joining the cluster, and changes of its members. `raft/membership_change.py` executes those changes."""
