"""Stores with authentication: which access key they use, the error for a wrong key, and rotation of the cluster key."""

import threading
import time

import pytest
from fake_node import FakeNode
from proxy import Proxy
from real_node import until
from zmq.utils import z85

from danube_raft import Leadership, LeadershipHandle, MetadataStore, errors
from danube_raft.client.core import keyring
from danube_raft.client.core.call import AUTH_FAILURES_MAX
from danube_raft.client.core.keyring import load_keys
from danube_raft.wire import client as wire
from danube_raft.wire import credentials
from danube_raft.wire.credentials import UserKey

OLD, NEW, OTHER = (bytes([number]) * 32 for number in range(1, 4))
"""Secrets of clusters."""
BROKER, STRANGER = bytes(range(32)), bytes(range(32, 64))
"""Secrets of users."""
NOWHERE = "127.0.0.1:1"
NOBODY = Leadership(False, None, None, 0)
LIMIT_MS = 20_000
AT_ONCE_S = 5.0
"""Far less than the deadline of the requests here, and still long for a busy machine."""


def line(cluster, secret=BROKER):
    """The text of a user's key for that cluster."""
    return credentials.to_line(
        UserKey(
            z85.decode(credentials.public_key(credentials.derive_secret(cluster, credentials.CLIENT_PORT_LABEL))),
            secret,
        )
    )


def write(path, *lines):
    """A key file."""
    path.touch(0o600)
    path.write_text("\n".join(lines))
    return path


@pytest.fixture
def keyed():
    """A fake node that speaks with keys and knows one user."""
    with FakeNode(secrets=[OLD], authorized_keys=[credentials.public_key(BROKER)]) as node:
        yield node


@pytest.fixture
def broker(tmp_path):
    """The key file of that user."""
    return write(tmp_path / "broker.key", line(OLD))


def test_a_store_with_a_key_writes_reads_and_watches(keyed, make, broker):
    with make(keyed.endpoint, key_file=broker) as store:
        assert store.put("/a", 1).version == 1
        listing = store.list_and_watch("/")
        assert [record.value for record in listing.records] == [1]
        with store.leadership() as leadership:
            assert leadership.wait(LIMIT_MS, NOBODY) is not None
    with make(keyed.endpoint, key=line(OLD)) as store:
        assert store.count("/") == 1
    assert keyed.rejected_connections == 0


def test_a_handle_of_its_own_takes_a_key(keyed, broker):
    with LeadershipHandle(keyed.endpoint, key_file=broker) as handle:
        state = handle.wait(LIMIT_MS, NOBODY)
        assert state.is_leader


REFUSALS = {
    "unknown": ([OLD], line(OLD, STRANGER), r"rejected the access key \(the given key\): it was removed, or"),
    "of another cluster": (
        [OLD],
        line(OTHER),
        "failed to authenticate as a node of the cluster that the given key is for: .* danube-raft user key add USER HOLDER",
    ),
    "missing": ([OLD], None, "requires an access key: set DANUBE_RAFT_KEY_FILE or --key-file"),
    "needless": (
        [],
        line(OLD),
        "does not use access keys, but this client has one .* will not connect unencrypted",
    ),
}


@pytest.mark.parametrize("case", REFUSALS)
def test_a_key_that_does_not_fit_is_told_at_once(case, make):
    secrets, key, said = REFUSALS[case]
    with FakeNode(secrets=secrets, authorized_keys=[credentials.public_key(BROKER)]) as node:
        begun = time.monotonic()
        for endpoints in (node.endpoint, f"{NOWHERE},{node.endpoint}"):
            with (
                make(endpoints, timeout_ms=LIMIT_MS, key=key) as store,
                pytest.raises(errors.Unauthenticated, match=f"^{node.endpoint} {said}"),
            ):
                store.put("/a", 1)
        with (
            make(node.endpoint, key=key) as store,
            store.watch("/", from_revision=1) as watch,
            pytest.raises(errors.Unauthenticated, match=said),
        ):
            watch.changes(LIMIT_MS)
        assert time.monotonic() - begun < AT_ONCE_S
        assert not node.requests


def test_one_endpoint_that_refuses_does_no_harm(keyed, make, broker):
    """A node that lags does not know a new key yet, and one may be started with the wrong file."""
    with FakeNode(secrets=[OLD]) as lags, FakeNode(secrets=[OTHER]) as wrong, FakeNode() as clear:
        endpoints = [node.endpoint for node in (lags, wrong, clear, keyed)]
        with make(endpoints, key_file=broker, timeout_ms=LIMIT_MS) as store:
            for number in range(1, 4):
                assert store.put("/a", number).version == number
            assert lags.rejected_connections > 0
            before = lags.rejected_connections
            store.put("/a", 4)
            assert lags.rejected_connections == before, "the store stays where it was answered"


def test_a_store_waits_for_the_endpoint_that_knows_it(keyed, make, broker):
    """It restarts, while another one refuses the key."""
    with (
        FakeNode(secrets=[OTHER]) as wrong,
        make([keyed.endpoint, wrong.endpoint], key_file=broker, timeout_ms=LIMIT_MS) as store,
    ):
        store.put("/a", 1)
        keyed.close_port()
        later = threading.Timer(0.3, keyed.open_port)
        later.start()
        assert store.get("/a") is not None
        later.join()


def test_a_store_waits_for_room_at_a_full_port(make):
    """A full port closes a connection as one of another cluster does."""
    with (
        FakeNode(secrets=[OLD], authorized_keys=[credentials.public_key(BROKER)], full=True) as node,
        make(node.endpoint, key=line(OLD), timeout_ms=LIMIT_MS) as store,
    ):

        def make_room():
            until(
                lambda: node.rejected_connections > AUTH_FAILURES_MAX,
                "more attempts than a store makes with a wrong key",
            )
            node.full = False

        later = threading.Thread(target=make_room)
        later.start()
        assert store.put("/a", 1).version == 1
        later.join()


def test_a_connection_that_breaks_says_nothing_about_keys(make, broker):
    """A node that just stops, or a proxy without a node behind it, closes connections in the same way as one that needs a key."""
    for secrets, key_file in (((), ""), ([OLD], str(broker))):
        with (
            FakeNode(secrets=secrets, authorized_keys=[credentials.public_key(BROKER)]) as node,
            Proxy(node.endpoint) as proxy,
        ):
            proxy.cut()
            with (
                make(proxy.endpoint, key_file=key_file, timeout_ms=300) as store,
                pytest.raises(errors.NoConnection),
            ):
                store.put("/a", 1)
            with make(proxy.endpoint, key_file=key_file, timeout_ms=LIMIT_MS) as store:
                later = threading.Timer(0.2, proxy.heal)
                later.start()
                assert store.put("/a", 1).version == 1
                later.join()


def test_the_key_of_the_cluster_changes_without_a_failed_operation(keyed, make, tmp_path, threads):
    """And back again, as when somebody has second thoughts."""
    both = write(tmp_path / "broker.key", line(OLD), line(NEW))
    stop = threading.Event()
    with make(keyed.endpoint, key_file=both, timeout_ms=LIMIT_MS) as store:

        def work(key):
            while not stop.is_set():
                store.put(key, 1)

        writing = [threads.submit(work, f"/{number}") for number in range(8)]
        with store.watch("/") as watch:
            for times, secret in enumerate((OLD, NEW, OLD, NEW), 1):
                if keyed.secrets != [secret]:
                    keyed.close_port()
                    keyed.secrets = [secret]
                    keyed.open_port()
                puts = len(keyed.requests_for("put"))
                while len(keyed.requests_for("watch")) < times:
                    watch.changes(20)
                # No put lives through two changes.
                keyed.until(lambda puts=puts: len({put[wire.ARGS] for put in keyed.requests_for("put")[puts:]}) == 8)
        stop.set()
        for each in writing:
            each.result(10)


def test_a_store_that_is_refused_reads_its_key_file_again(keyed, make, broker):
    """A program need not be restarted for the next key of a cluster. But it stays the same user, or a write could happen twice;
    and if its file has gone, it sends nothing unencrypted."""
    with make(keyed.endpoint, key_file=broker, timeout_ms=LIMIT_MS) as store:
        store.put("/a", 1)

        def change(secrets, *lines):
            keyed.close_port()
            keyed.secrets = secrets
            broker.write_text("\n".join(lines))
            keyed.open_port()

        change([NEW], line(NEW, STRANGER), line(NEW))
        store.put("/a", 2)
        keyed.authorized_keys = {credentials.public_key(STRANGER)}
        change([NEW], line(NEW, STRANGER))
        # A write may have left over the old connection, and would be uncertain.
        with pytest.raises(errors.Unauthenticated, match="rejected the access key"):
            store.get("/a")
        broker.unlink()
        keyed.close_port()
        keyed.secrets = []
        keyed.open_port()
        with pytest.raises(errors.Unauthenticated, match="does not use access keys"):
            store.get("/a")


def test_a_write_that_may_be_applied_is_uncertain_whatever_happens_to_the_key(keyed, make, broker):
    def applied(request):
        keyed.authorized_keys.clear()
        keyed._close_port()
        keyed._open_port()

    keyed.script.append(applied)
    with make(keyed.endpoint, key_file=broker, timeout_ms=LIMIT_MS) as store:
        with pytest.raises(errors.Uncertain):
            store.put("/a", 1)
        with pytest.raises(errors.Unauthenticated):
            store.get("/a")


def test_the_nearest_key_wins(tmp_path, monkeypatch):
    """An argument, then the two variables, then the user's own file; an empty name of a file: none."""
    monkeypatch.setattr(keyring, "DEFAULT_KEY_FILE", str(tmp_path / "key"))
    monkeypatch.delenv("DANUBE_RAFT_KEY_FILE")
    assert load_keys(None, None) == ((), "")
    given = [line(OLD, bytes([number]) * 32) for number in range(1, 6)]

    def found(key=None, key_file=None):
        (held,), _ = load_keys(key, key_file)
        return credentials.to_line(held)

    write(tmp_path / "key", given[0])
    assert found() == given[0]
    monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", str(write(tmp_path / "a.key", given[1])))
    assert found() == given[1]
    monkeypatch.setenv("DANUBE_RAFT_KEY", given[2])
    assert found() == given[2]
    assert found(key=given[3]) == given[3]
    assert found(key_file=write(tmp_path / "b.key", given[4])) == given[4]
    assert load_keys(None, "") == ((), "")
    with pytest.raises(errors.InvalidArgument, match="mutually exclusive"):
        load_keys(given[0], tmp_path / "a.key")


def test_variables_may_have_quotes_and_a_tilde(tmp_path, monkeypatch):
    """Shells leave the `~` in `--key-file=~/my.key`, and `docker --env-file` leaves quotes.

    A file that has such a name is taken.
    """
    monkeypatch.setenv("HOME", str(tmp_path))
    path = write(tmp_path / "my.key", line(OLD))
    for written in ("~/my.key", "'~/my.key'", f'"{path}"'):
        monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", written)
        assert load_keys(None, None)[1] == str(path)
        assert load_keys(None, written)[1] == str(path)
    monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", '""')
    assert load_keys(None, None) == ((), "")
    monkeypatch.setenv("DANUBE_RAFT_KEY", f'"{line(NEW)}"')
    assert credentials.to_line(load_keys(None, None)[0][0]) == line(NEW)
    quoted = write(tmp_path / "'quoted'", line(OLD))
    monkeypatch.chdir(tmp_path)
    assert load_keys(None, quoted.name)[1] == quoted.name


def test_a_bad_key_is_told_when_the_store_is_opened(make, tmp_path):
    path = write(tmp_path / "broker.key", line(OLD))
    path.chmod(0o644)
    with pytest.raises(errors.ConfigInvalid, match="is accessible to all users: chmod 600"):
        make(NOWHERE, key_file=path)
    with pytest.raises(errors.ConfigInvalid, match="the given key is not in key file format"):
        make(NOWHERE, key="secret")
    assert MetadataStore(NOWHERE, key_file="").close() is None
