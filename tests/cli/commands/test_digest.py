"""`danube-raft digest` prints one line per member, and its exit code shows whether all states agree."""

import pytest

from danube_raft.client.core.operation import NodeDigest
from danube_raft.errors import NoLeader, Overloaded
from danube_raft_cli.commands import digest
from danube_raft_cli.options import Settings

MAJORITY_HASH, DIVERGED_HASH = b"s" * 32, b"o" * 32
ADDRESS = "h:1"


class FakeStore:
    """A cluster with one voter for each hash. Each poll returns one more report."""

    def __init__(self, *hashes, formats=()):
        self.rows = [
            {"node_id": number, "client_addr": ADDRESS, "kind": "voter"} for number in range(1, len(hashes) + 1)
        ]
        self.reports = [
            NodeDigest(number, (formats or (1,) * len(hashes))[number - 1], sha256)
            for number, sha256 in enumerate(hashes, 1)
            if sha256 is not None
        ]
        self.poll_count = 0
        self.forgets_reports = False

    def digest(self):
        """Return the index of the digest."""
        return 9

    def members(self):
        """Return all members."""
        return self.rows

    def digest_reports(self, index):
        """Return one more report on each call."""
        self.poll_count += 1
        return index, self.reports[self.poll_count - 1 if self.forgets_reports else 0 : self.poll_count]

    def __enter__(self):
        return self

    def __exit__(self, *_):
        """There is nothing to close."""


@pytest.fixture
def run_digest(run, monkeypatch):
    monkeypatch.setattr(digest, "POLL_INTERVAL_S", 0)

    def call(store, *arguments):
        monkeypatch.setattr(Settings, "store", lambda _: store)
        return run("digest", *arguments)

    return call


def test_matching_hashes_are_listed_with_exit_code_0(run_digest):
    store = FakeStore(MAJORITY_HASH, MAJORITY_HASH, MAJORITY_HASH)
    result = run_digest(store)
    assert result.code == 0
    assert result.out.splitlines() == [
        *(f"{number} {ADDRESS} {MAJORITY_HASH.hex()} agrees" for number in (1, 2, 3)),
        "index 9: all states agree",
    ]
    assert store.poll_count == 3, "polling stops once all members have reported"


def test_diverged_node_is_named_with_exit_code_1(run_digest):
    result = run_digest(FakeStore(MAJORITY_HASH, DIVERGED_HASH, MAJORITY_HASH))
    assert result.code == 1
    assert result.out.splitlines()[1] == f"2 {ADDRESS} {DIVERGED_HASH.hex()} DIFFERS from the majority"
    assert result.out.splitlines()[3] == "index 9: states differ, or hashes are missing"


@pytest.mark.parametrize(
    "hashes", [(MAJORITY_HASH, DIVERGED_HASH), (MAJORITY_HASH, DIVERGED_HASH, MAJORITY_HASH, DIVERGED_HASH)]
)
def test_no_node_is_reported_as_diverged_without_a_majority_hash(run_digest, hashes):
    result = run_digest(FakeStore(*hashes))
    assert result.code == 1
    assert "DIFFERS" not in result.out
    assert result.out.count("no majority") == len(hashes)


def test_digest_times_out_and_shows_no_hash_for_silent_member(run_digest):
    result = run_digest(FakeStore(MAJORITY_HASH, MAJORITY_HASH, None), "--wait", "50ms")
    assert result.code == 1
    assert result.out.splitlines()[2] == f"3 {ADDRESS} no hash"


def test_digest_reports_of_members_accumulate_across_polls(run_digest):
    store = FakeStore(MAJORITY_HASH, MAJORITY_HASH, MAJORITY_HASH)
    store.forgets_reports = True
    assert run_digest(store, "--wait", "5s").code == 0
    assert store.poll_count == 3


def test_digest_json_and_table_output_show_whether_each_node_agrees(run_digest):
    result = run_digest(FakeStore(MAJORITY_HASH, DIVERGED_HASH, MAJORITY_HASH), "--output", "json")
    assert result.code == 1
    assert result.json["index"] == 9
    assert result.json["agree"] is False
    assert [row["verdict"] for row in result.json["nodes"]] == [
        "agrees",
        "DIFFERS from the majority",
        "agrees",
    ]
    table = run_digest(FakeStore(MAJORITY_HASH, MAJORITY_HASH), "--output", "table").out.splitlines()
    assert table[0].split() == ["NODE", "ID", "CLIENT", "ADDR", "SHA256", "VERDICT"]


def test_invalid_wait_duration_is_usage_error(run_digest):
    assert run_digest(FakeStore(MAJORITY_HASH), "--wait", "soon").code == 2


class TimedStore(FakeStore):
    """Three nodes in virtual time.

    Each hashes for its own number of seconds, and skips the digests that are requested in the meantime.
    """

    def __init__(self, *hash_s):
        super().__init__(MAJORITY_HASH, MAJORITY_HASH, MAJORITY_HASH)
        self.hash_s = dict(enumerate(hash_s, 1))
        self.now = 0
        self.jobs = {node_id: {} for node_id in self.hash_s}
        """By node and index: when the hash is complete."""
        self.index = 0
        self.diverged_hashes = set()
        """(node, index) of each hash that differs."""
        self.errors = {}
        """By the number of the call: the error that `digest` raises."""
        self.calls = 0

    def monotonic(self):
        """Replaces `time.monotonic`."""
        return self.now

    def sleep(self, _):
        """Replaces `time.sleep`."""
        self.now += 0.1

    def _running(self, node_id):
        return [index for index, finish_time in self.jobs[node_id].items() if finish_time > self.now]

    def commit_digest(self):
        """Start a digest on every idle node."""
        self.index += 1
        for node_id, seconds in self.hash_s.items():
            if not self._running(node_id):
                self.jobs[node_id][self.index] = self.now + seconds
        return self.index

    def digest(self):
        """Node 1 serves the request, once it has finished hashing."""
        self.calls += 1
        if self.calls in self.errors:
            raise self.errors[self.calls]
        self.now = max(self.now, *self.jobs[1].values(), 0)
        return self.commit_digest()

    def status(self):
        return {"digest_pid": len(self._running(1))}

    def digest_reports(self, index):
        """The hashes that are complete."""
        finished_nodes = [node_id for node_id, jobs in self.jobs.items() if jobs.get(index, self.now + 1) <= self.now]
        return index, [
            NodeDigest(each, 1, DIVERGED_HASH if (each, index) in self.diverged_hashes else MAJORITY_HASH)
            for each in finished_nodes
        ]


@pytest.fixture
def make_timed_store(monkeypatch):
    def create(*hash_s):
        store = TimedStore(*hash_s)
        monkeypatch.setattr(digest, "time", store)
        return store

    return create


@pytest.mark.parametrize("hash_s", [(0.2, 0.2, 0.5), (5, 5, 5), (4, 5, 7), (7, 5, 4), (1, 1, 10)])
def test_digest_succeeds_during_an_automatic_digest(run_digest, make_timed_store, hash_s):
    for tenth in range(10):
        store = make_timed_store(*hash_s)
        store.commit_digest()
        store.now = started_at = max(hash_s) * tenth / 10
        assert run_digest(store).code == 0
        assert store.now - started_at < 3 * max(hash_s) + 2


def test_slow_digest_is_requested_only_once(run_digest, make_timed_store):
    store = make_timed_store(20, 20, 20)
    assert (run_digest(store).code, store.index) == (0, 1)


def test_digest_that_is_skipped_for_a_concurrent_digest_is_repeated(run_digest, make_timed_store):
    store = make_timed_store(3, 3, 3)

    def start_competing_digest():
        del store.digest
        store.commit_digest()
        return store.commit_digest()

    store.digest = start_competing_digest
    assert run_digest(store).out.splitlines()[-1] == "index 3: all states agree"
    assert store.now < 7


def test_later_digest_does_not_hide_an_earlier_hash_mismatch(run_digest, make_timed_store):
    store = make_timed_store(0.2, 0.2, 0.2)
    store.jobs[3][0] = 0.5
    store.diverged_hashes = {(2, 1)}
    result = run_digest(store, "--output", "json")
    assert (result.code, result.json["index"], store.index) == (1, 1, 2)


@pytest.mark.parametrize(("busy_s", "digests"), [(0, 1), (0.5, 2)])
def test_digest_is_retried_if_member_is_busy_but_not_if_unreachable(run_digest, make_timed_store, busy_s, digests):
    store = make_timed_store(1, 1, 1_000)
    store.jobs[2][0] = busy_s
    store.rows[2]["reachable"] = False
    assert [row["verdict"] for row in run_digest(store, "--output", "json").json["nodes"]] == [
        "agrees",
        "agrees",
        "no hash",
    ]
    assert store.index == digests


def test_digest_retries_back_off_while_a_member_reports_no_hash(run_digest, make_timed_store):
    store = make_timed_store(0.1, 0.1, 1_000)
    assert run_digest(store).code == 1
    assert store.index == 6


def test_digest_retries_after_overloaded_and_no_leader_errors(run_digest, make_timed_store):
    store = make_timed_store(0.2, 0.2, 0.2)
    store.jobs[3][0] = 0.5
    store.errors = {1: Overloaded("still hashing"), 3: NoLeader("election")}
    assert run_digest(store).code == 0
    assert store.calls == 4
