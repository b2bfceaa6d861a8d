"""`danube-raft restore`: returns the keys below a prefix to an earlier state, in a running cluster.

command.py        the options
procedure.py      the steps, in order; `copying/` plans and writes
past_state.py     reads the earlier state from a revision or a backup
point_in_time.py  selects the revision for a time; no I/O
authors.py        sums up whose changes the plan would undo
checkpoint.py     keeps the earlier state in a file until the restore is complete
preview.py        formats the plan and the result
"""
