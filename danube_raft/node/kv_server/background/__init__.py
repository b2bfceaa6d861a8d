"""Snapshots, and the jobs that process the whole state while the kv-server keeps serving."""
