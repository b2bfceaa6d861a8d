"""Stores with authentication: which access key they use, the error for a wrong key, and rotation of the cluster key."""

import threading
import time

import pytest
from zmq.utils import z85

from danube_raft import Leadership, LeadershipHandle, MetadataStore, errors
from danube_raft.client.core import keyring
from danube_raft.client.core.call import MAX_AUTH_FAILURES
from danube_raft.client.core.keyring import load_keys
from danube_raft.testing.proxy import Proxy
from danube_raft.wire import client as wire
from danube_raft.wire import credentials
from danube_raft.wire.credentials import UserKey
from tests.support.client.fake_node import FakeNode
from tests.support.nodes.real_node import until

OLD_SECRET, NEW_SECRET, FOREIGN_SECRET = (bytes([number]) * 32 for number in range(1, 4))
"""Cluster secrets."""
BROKER_SECRET, UNKNOWN_USER_SECRET = bytes(range(32)), bytes(range(32, 64))
"""User secrets."""
DEAD_ENDPOINT = "127.0.0.1:1"
UNKNOWN_LEADERSHIP = Leadership(False, None, None, 0)
LIMIT_MS = 60_000
FAIL_FAST_S = 30.0
"""Far less than the request timeout, and still enough for a busy machine."""


def key_line(cluster_secret, secret=BROKER_SECRET):
    """Return the text of a user's access key for a cluster."""
    return credentials.encode_key_line(
        UserKey(
            z85.decode(
                credentials.public_key(credentials.derive_secret(cluster_secret, credentials.CLIENT_PORT_LABEL))
            ),
            secret,
        )
    )


def write_key_file(path, *lines):
    """Write a key file, and return its path."""
    path.touch(0o600)
    path.write_text("\n".join(lines))
    return path


@pytest.fixture
def secure_node():
    """A fake node with authentication enabled and one user."""
    with FakeNode(secrets=[OLD_SECRET], authorized_keys=[credentials.public_key(BROKER_SECRET)]) as node:
        yield node


@pytest.fixture
def broker_key_file(tmp_path):
    """The key file of the node's user."""
    return write_key_file(tmp_path / "broker.key", key_line(OLD_SECRET))


def test_store_with_access_key_writes_reads_and_watches(secure_node, open_store, broker_key_file):
    with open_store(secure_node.endpoint, key_file=broker_key_file) as store:
        assert store.put("/a", 1).version == 1
        listing = store.list_and_watch("/")
        assert [record.value for record in listing.records] == [1]
        with store.leadership() as leadership:
            assert leadership.wait(LIMIT_MS, UNKNOWN_LEADERSHIP) is not None
    with open_store(secure_node.endpoint, key=key_line(OLD_SECRET)) as store:
        assert store.count("/") == 1
    assert secure_node.rejected_connections == 0


def test_standalone_leadership_handle_accepts_key_file(secure_node, broker_key_file):
    with LeadershipHandle(secure_node.endpoint, key_file=broker_key_file) as handle:
        state = handle.wait(LIMIT_MS, UNKNOWN_LEADERSHIP)
        assert state.is_leader


REJECTION_CASES = {
    "unknown": (
        [OLD_SECRET],
        key_line(OLD_SECRET, UNKNOWN_USER_SECRET),
        r"rejected the access key \(the given key\): it was removed, or",
    ),
    "other cluster": (
        [OLD_SECRET],
        key_line(FOREIGN_SECRET),
        (
            "failed to authenticate as a node of the cluster that the given key is for: .* "
            "danube-raft user key add USER HOLDER"
        ),
    ),
    "missing": ([OLD_SECRET], None, "requires an access key: set DANUBE_RAFT_KEY_FILE or --key-file"),
    "unexpected": (
        [],
        key_line(OLD_SECRET),
        "does not use access keys, but this client has one .* will not connect unencrypted",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", REJECTION_CASES)
def test_mismatched_access_key_fails_fast(case, open_store):
    secrets, key, expected_message = REJECTION_CASES[case]
    with FakeNode(secrets=secrets, authorized_keys=[credentials.public_key(BROKER_SECRET)]) as node:
        started_at = time.monotonic()
        for endpoints in (node.endpoint, f"{DEAD_ENDPOINT},{node.endpoint}"):
            with (
                open_store(endpoints, timeout_ms=LIMIT_MS, key=key) as store,
                pytest.raises(errors.Unauthenticated, match=f"^{node.endpoint} {expected_message}"),
            ):
                store.put("/a", 1)
        with (
            open_store(node.endpoint, timeout_ms=LIMIT_MS, key=key) as store,
            store.watch("/", from_revision=1) as watch,
            pytest.raises(errors.Unauthenticated, match=expected_message),
        ):
            watch.changes(LIMIT_MS)
        assert time.monotonic() - started_at < FAIL_FAST_S
        assert not node.requests


@pytest.mark.usefixtures("long_attempt_timeout")
def test_store_skips_endpoints_that_reject_its_access_key(secure_node, open_store, broker_key_file):
    """A lagging node may lack a new access key, and a node may have the wrong cluster key."""
    with (
        FakeNode(secrets=[OLD_SECRET]) as lagging_node,
        FakeNode(secrets=[FOREIGN_SECRET]) as foreign_node,
        FakeNode() as plaintext_node,
    ):
        endpoints = [node.endpoint for node in (lagging_node, foreign_node, plaintext_node, secure_node)]
        with open_store(endpoints, key_file=broker_key_file, timeout_ms=LIMIT_MS) as store:
            for number in range(1, 4):
                assert store.put("/a", number).version == number
            assert lagging_node.rejected_connections > 0
            rejections_before = lagging_node.rejected_connections
            store.put("/a", 4)
            assert lagging_node.rejected_connections == rejections_before, (
                "the store stays with the endpoint that responded"
            )


def test_store_waits_for_restarting_node_that_accepts_its_key(secure_node, open_store, broker_key_file):
    """The other endpoint rejects the access key in the meantime."""
    with (
        FakeNode(secrets=[FOREIGN_SECRET]) as foreign_node,
        open_store(
            [secure_node.endpoint, foreign_node.endpoint], key_file=broker_key_file, timeout_ms=LIMIT_MS
        ) as store,
    ):
        store.put("/a", 1)
        secure_node.close_port()
        recovery = threading.Timer(0.3, secure_node.open_port)
        recovery.start()
        assert store.get("/a") is not None
        recovery.join()


@pytest.mark.slow
def test_store_retries_node_that_is_at_its_connection_limit(open_store):
    """A port at its limit closes connections in the same way as a port of another cluster."""
    with (
        FakeNode(secrets=[OLD_SECRET], authorized_keys=[credentials.public_key(BROKER_SECRET)], full=True) as node,
        open_store(node.endpoint, key=key_line(OLD_SECRET), timeout_ms=LIMIT_MS) as store,
    ):

        def free_connection_slot():
            until(
                lambda: node.rejected_connections > MAX_AUTH_FAILURES,
                "more attempts than a store makes with a wrong key",
            )
            node.full = False

        recovery = threading.Thread(target=free_connection_slot)
        recovery.start()
        assert store.put("/a", 1).version == 1
        recovery.join()


@pytest.mark.slow
def test_dropped_connection_is_not_reported_as_auth_failure(open_store, broker_key_file):
    """A stopping node, or a proxy without a backend, closes connections like a node that requires a key."""
    for secrets, key_file in (((), ""), ([OLD_SECRET], str(broker_key_file))):
        with (
            FakeNode(secrets=secrets, authorized_keys=[credentials.public_key(BROKER_SECRET)]) as node,
            Proxy(node.endpoint) as proxy,
        ):
            proxy.cut()
            with (
                open_store(proxy.endpoint, key_file=key_file, timeout_ms=300) as store,
                pytest.raises(errors.NoConnection),
            ):
                store.put("/a", 1)
            with open_store(proxy.endpoint, key_file=key_file, timeout_ms=LIMIT_MS) as store:
                recovery = threading.Timer(0.2, proxy.heal)
                recovery.start()
                assert store.put("/a", 1).version == 1
                recovery.join()


@pytest.mark.slow
def test_cluster_key_rotation_fails_no_request(secure_node, open_store, tmp_path, threads):
    """The rotation is also rolled back and repeated."""
    key_file = write_key_file(tmp_path / "broker.key", key_line(OLD_SECRET), key_line(NEW_SECRET))
    stop = threading.Event()
    with open_store(secure_node.endpoint, key_file=key_file, timeout_ms=LIMIT_MS) as store:

        def write_until_stopped(key):
            while not stop.is_set():
                store.put(key, 1)

        writers = [threads.submit(write_until_stopped, f"/{number}") for number in range(8)]
        with store.watch("/") as watch:
            for watch_count, secret in enumerate((OLD_SECRET, NEW_SECRET, OLD_SECRET, NEW_SECRET), 1):
                if secure_node.secrets != [secret]:
                    secure_node.close_port()
                    secure_node.secrets = [secret]
                    secure_node.open_port()
                put_count = len(secure_node.requests_for("put"))
                while len(secure_node.requests_for("watch")) < watch_count:
                    watch.changes(20)
                # Wait for every writer, so that no put spans two rotations.
                secure_node.until(
                    lambda put_count=put_count: (
                        len({put[wire.ARGS] for put in secure_node.requests_for("put")[put_count:]}) == 8
                    )
                )
        stop.set()
        for writer in writers:
            writer.result(10)


def test_store_reloads_key_file_after_authentication_failure(secure_node, open_store, broker_key_file):
    """The store keeps its access key while the file has it. Without its key file, it sends nothing unencrypted."""
    with open_store(secure_node.endpoint, key_file=broker_key_file, timeout_ms=LIMIT_MS) as store:
        store.put("/a", 1)

        def restart_with_keys(secrets, *lines):
            secure_node.close_port()
            secure_node.secrets = secrets
            broker_key_file.write_text("\n".join(lines))
            secure_node.open_port()

        restart_with_keys([NEW_SECRET], key_line(NEW_SECRET, UNKNOWN_USER_SECRET), key_line(NEW_SECRET))
        store.put("/a", 2)
        secure_node.authorized_keys = {credentials.public_key(UNKNOWN_USER_SECRET)}
        restart_with_keys([NEW_SECRET], key_line(NEW_SECRET))
        # Use a read, because a write may have been sent on the old connection, and would be Uncertain.
        with pytest.raises(errors.Unauthenticated, match="rejected the access key"):
            store.get("/a")
        broker_key_file.unlink()
        secure_node.close_port()
        secure_node.secrets = []
        secure_node.open_port()
        with pytest.raises(errors.Unauthenticated, match="does not use access keys"):
            store.get("/a")


def test_write_in_flight_is_uncertain_after_access_key_removal(secure_node, open_store, broker_key_file):
    def revoke_key_and_restart(request):
        secure_node.authorized_keys.clear()
        secure_node._close_port()
        secure_node._open_port()

    secure_node.script.append(revoke_key_and_restart)
    with open_store(secure_node.endpoint, key_file=broker_key_file, timeout_ms=LIMIT_MS) as store:
        with pytest.raises(errors.Uncertain):
            store.put("/a", 1)
        with pytest.raises(errors.Unauthenticated):
            store.get("/a")


@pytest.mark.slow
def test_write_that_may_be_applied_is_not_sent_with_the_new_key(open_store, tmp_path):
    """The nodes would not recognize it as a duplicate."""
    path = write_key_file(tmp_path / "user.key", key_line(OLD_SECRET))

    def rotate_without_response(_request):
        write_key_file(path, key_line(OLD_SECRET, UNKNOWN_USER_SECRET))
        node.authorized_keys = {credentials.public_key(UNKNOWN_USER_SECRET)}
        node._close_port()
        node._open_port()

    with (
        FakeNode(secrets=[OLD_SECRET], authorized_keys=[credentials.public_key(BROKER_SECRET)]) as node,
        open_store(node.endpoint, key_file=path, timeout_ms=1_000) as store,
    ):
        node.script.append(rotate_without_response)
        with pytest.raises(errors.Uncertain):
            store.put("/a", 1)
        assert len(node.requests_for("put")) == 1


def test_access_key_argument_overrides_env_which_overrides_default_file(tmp_path, monkeypatch):
    """An empty path selects no access key."""
    monkeypatch.setattr(keyring, "DEFAULT_KEY_FILE", str(tmp_path / "key"))
    monkeypatch.delenv("DANUBE_RAFT_KEY_FILE")
    assert load_keys(None, None) == ((), "")
    key_lines = [key_line(OLD_SECRET, bytes([number]) * 32) for number in range(1, 6)]

    def load_key_line(key=None, key_file=None):
        (user_key,), _ = load_keys(key, key_file)
        return credentials.encode_key_line(user_key)

    write_key_file(tmp_path / "key", key_lines[0])
    assert load_key_line() == key_lines[0]
    monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", str(write_key_file(tmp_path / "a.key", key_lines[1])))
    assert load_key_line() == key_lines[1]
    monkeypatch.setenv("DANUBE_RAFT_KEY", key_lines[2])
    assert load_key_line() == key_lines[2]
    assert load_key_line(key=key_lines[3]) == key_lines[3]
    assert load_key_line(key_file=write_key_file(tmp_path / "b.key", key_lines[4])) == key_lines[4]
    assert load_keys(None, "") == ((), "")
    with pytest.raises(errors.InvalidArgument, match="mutually exclusive"):
        load_keys(key_lines[0], tmp_path / "a.key")


def test_access_key_environment_variables_accept_quotes_and_tilde(tmp_path, monkeypatch):
    """Shells keep the `~` in `--key-file=~/my.key`, and `docker --env-file` keeps quotes.

    A file whose name contains these characters takes precedence.
    """
    monkeypatch.setenv("HOME", str(tmp_path))
    path = write_key_file(tmp_path / "my.key", key_line(OLD_SECRET))
    for spelling in ("~/my.key", "'~/my.key'", f'"{path}"'):
        monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", spelling)
        assert load_keys(None, None)[1] == str(path)
        assert load_keys(None, spelling)[1] == str(path)
    monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", '""')
    assert load_keys(None, None) == ((), "")
    monkeypatch.setenv("DANUBE_RAFT_KEY", f'"{key_line(NEW_SECRET)}"')
    assert credentials.encode_key_line(load_keys(None, None)[0][0]) == key_line(NEW_SECRET)
    quoted_path = write_key_file(tmp_path / "'quoted'", key_line(OLD_SECRET))
    monkeypatch.chdir(tmp_path)
    assert load_keys(None, quoted_path.name)[1] == quoted_path.name


def test_invalid_access_key_raises_on_open(open_store, tmp_path):
    path = write_key_file(tmp_path / "broker.key", key_line(OLD_SECRET))
    path.chmod(0o644)
    with pytest.raises(errors.ConfigInvalid, match="is accessible to all users: chmod 600"):
        open_store(DEAD_ENDPOINT, key_file=path)
    with pytest.raises(errors.ConfigInvalid, match="the given key is not in key file format"):
        open_store(DEAD_ENDPOINT, key="secret")
    assert MetadataStore(DEAD_ENDPOINT, key_file="").close() is None
