"""The consensus process: drives the Raft core, manages membership and transfers snapshots.

Start at `handler.py`, which dispatches messages to the other modules. The Raft algorithm itself is in `raft/`.
"""
