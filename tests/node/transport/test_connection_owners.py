"""The count of each credential's connections, although libzmq does not say which connection has authenticated."""

from danube_raft.node.transport.connection_owners import ConnectionOwners


def connect(owners, descriptors, credential, *, sends):
    for descriptor in descriptors:
        owners.record_opened(descriptor)
        owners.record_admitted(credential)
        if sends:
            owners.record_message(descriptor, credential)


def test_silent_connections_count_until_they_close():
    owners = ConnectionOwners()
    connect(owners, range(10), "a", sends=False)
    connect(owners, range(10, 13), "b", sends=True)
    assert owners.count_by_credential() == {"a": 10, "b": 3}
    for descriptor in (*range(8), 10):
        owners.record_closed(descriptor)
    assert owners.count_by_credential() == {"a": 2, "b": 2}


def test_handshakes_of_rejected_clients_count_for_no_one():
    owners = ConnectionOwners()
    connect(owners, range(3), "a", sends=True)
    for descriptor in range(3, 100):
        owners.record_opened(descriptor)
    assert (owners.count_admitted(), owners.count_held(("a", "b"))) == (3, 3)


def test_late_message_of_a_closed_connection_is_corrected():
    owners = ConnectionOwners()
    connect(owners, [7], "a", sends=False)
    owners.record_message(7, "b")
    owners.record_message(7, "a")
    assert owners.count_by_credential() == {"a": 1}
