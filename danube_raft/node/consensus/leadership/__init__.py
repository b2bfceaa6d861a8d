"""Which voter should lead, and why the leader has changed. The elections are in `raft/candidate.py`.

Start at `succession.py`, which lists its steps and their files. This package reads what `pings/` measures, and `pings/`
never imports it.
"""
