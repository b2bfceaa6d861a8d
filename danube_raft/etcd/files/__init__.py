"""etcd's database file, which is also its snapshot: conversion to and from the state machine.

    bolt_pages, bolt_reader, bolt_writer   bbolt, the B+tree that holds the buckets
    protobuf                               the wire format of the values, so that this package needs no extra
    buckets                                the names of etcd's buckets, and the format of revisions
    revisions, auth                        the history; users and roles
    supplement                             the bucket for state that etcd's format cannot represent
    version_index, packed_rows             the versions of a native snapshot by revision, in little memory
    reader, writer                         whole files

The other modules inspect the data directory of a stopped member, and never write to it:

    wal                                    the records of the write-ahead log
    entries, raft_log                      what a Raft entry can change; the log that the records describe
    membership, raft_snapshot              the members, from the last Raft snapshot and the entries after it
    member_dir                             the report on one directory
    completeness                           which member's database holds every acknowledged write
    hashes, comparison                     whether the members' databases have the same content

The layout is the same from etcd 3.4 to 3.7.
"""
