"""The bootstrap phase, in which a new node with seed nodes creates a cluster with them or joins their cluster.

It runs in the supervisor's process, before the child processes start. Start at `handler.py`, which explains the
protocol; `seeds.py` tracks the seeds' replies. `surviving_state.py` creates a cluster from an existing state instead,
and `restored.py` makes one cluster of several restores of a backup.
"""
