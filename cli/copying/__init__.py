"""What `restore`, `import`, `export` and the web UI share. Start reading at `plan.py`.

plan.py            compares a source with the current keys; no I/O
cluster.py         reads the cluster's keys, and writes the plan with a guard on each key
undo.py            predicts what a second restore could not undo; no I/O
key_kinds.py       whether a key is a counter, a user or a lock
write_limits.py    the largest key and value
revision_order.py  the keys whose order of writing matters
omissions.py       the options and the exit code for keys that are left out
dump_format.py     the files of `export` and `import`
export_source.py   reads what an export records
dump_import.py     turns a file into the source of a plan
"""
