"""Operations on snapshot files and on the data directory of a stopped node. No running cluster is needed.

Where to start:

    verify.py           `danube-raft node verify`: checks every part of a data directory
    recover.py          `danube-raft node recover`: creates a new cluster from a data directory or a backup
    saved_snapshot.py   loads and verifies a snapshot file in the native format or etcd's
    archive.py          decompresses a snapshot or a dump that is stored in a gzip or zip file

Argument parsing and prompts belong in the command line package, and the on-disk formats in `storage/`.
"""
