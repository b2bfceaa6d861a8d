"""Which voter should lead, and why the leader has changed. The elections are in `raft/candidate.py`."""
