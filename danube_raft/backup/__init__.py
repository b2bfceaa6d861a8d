"""Backups outside a node: where they are stored, how they are named and retained, and their encryption.

Where to start:

    location.py       the interface of a place that holds backups, and its implementation for a directory
    s3.py             the implementation for an S3 prefix
    s3_listing.py     the listing request of S3
    catalog.py        file names, the latest backup and retention, for any location
    snapshot_poll.py  requests a snapshot from a node, and waits for it
    transfer.py       stores a snapshot as a verified backup
    volume.py         the disk space that backups may use
    retention.py      deletes old backups, and checks that they are gone
    encryption.py     the age format

Data moves as iterators of chunks, so memory use does not depend on the size of a backup. The libraries of the extras
`s3` and `age` are imported only when they are used, and never by a node's long-lived processes.
"""
