"""A node's durable state: the data directory, the Raft log and the snapshot files.

Where to start:

    data_dir.py         layout of the data directory; node identity and boot epoch
    converted_dir.py    the layout under etcd's flags, where the store is in `member/`
    log_store.py        the log in RocksDB; `entry_format.py` encodes entries, `recovery.py` checks them at startup
    mark_keeper.py      detects a log that has lost data, by comparing it with the durable mark (`durable_mark.py`)
    snapshot_store.py   the snapshot directory; `snapshot_file.py` defines the file format

Consensus decisions belong in `raft/`, and the meaning of entries and snapshot payloads in `kv/`.
"""
