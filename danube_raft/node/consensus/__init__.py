"""The consensus process: drives the Raft core, manages membership and transfers snapshots.

Start at `handler.py`, which drives the core and dispatches all other work to collaborators (`collaborator.py`). The
Raft algorithm itself is in `raft/`.
"""
