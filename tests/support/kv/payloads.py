"""Builds entry payloads in the same way as the node that receives a request."""

from danube_raft.storage.entry_format import chain_hash, encode
from danube_raft.wire import client, codec
from danube_raft.wire.commands import pack_batch, to_command, unpack_batch


def command(op, *args, **session):
    return to_command(client.check(codec.unpack(client.pack_request(op, 1, *args, **session))))


def payload(op, *args, **session):
    return pack_batch((command(op, *args, **session),))


def chain_after(entry, previous_chain):
    """The chain up to and including `entry`, without a log."""
    return chain_hash(encode(entry, previous_chain))


def unpack_commands(data):
    """The commands of a payload, without its senders."""
    return [item for item in unpack_batch(data) if not isinstance(item, bytes)]
