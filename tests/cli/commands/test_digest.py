"""`danube-raft digest`: one line for each member, and an exit code that says whether all agree."""

import pytest

from danube_raft.client.core.operation import NodeDigest
from danube_raft.errors import NoLeader, Overloaded
from danube_raft_cli.commands import digest
from danube_raft_cli.options import Settings

SAME, OTHER = b"s" * 32, b"o" * 32
ADDRESS = "h:1"


class Store:
    """A cluster with one voter for each hash. The reports come one at a time."""

    def __init__(self, *hashes, formats=()):
        self.rows = [
            {"node_id": number, "client_addr": ADDRESS, "kind": "voter"} for number in range(1, len(hashes) + 1)
        ]
        self.reports = [
            NodeDigest(number, (formats or (1,) * len(hashes))[number - 1], found)
            for number, found in enumerate(hashes, 1)
            if found is not None
        ]
        self.asked = 0
        self.forgets = False

    def digest(self):
        """At entry 9."""
        return 9

    def members(self):
        """All of them."""
        return self.rows

    def digest_reports(self, index):
        """One more each time."""
        self.asked += 1
        return index, self.reports[self.asked - 1 if self.forgets else 0 : self.asked]

    def __enter__(self):
        return self

    def __exit__(self, *_):
        """Nothing is open."""


@pytest.fixture
def asked(run, monkeypatch):
    monkeypatch.setattr(digest, "POLL_INTERVAL_S", 0)

    def call(store, *arguments):
        monkeypatch.setattr(Settings, "store", lambda _: store)
        return run("digest", *arguments)

    return call


def test_all_that_agree_are_shown_and_it_is_fine(asked):
    store = Store(SAME, SAME, SAME)
    done = asked(store)
    assert done.code == 0
    assert done.out.splitlines() == [
        *(f"{number} {ADDRESS} {SAME.hex()} agrees" for number in (1, 2, 3)),
        "index 9: all states agree",
    ]
    assert store.asked == 3, "it waits for all, and no longer"


def test_one_that_differs_is_named_and_it_has_failed(asked):
    done = asked(Store(SAME, OTHER, SAME))
    assert done.code == 1
    assert done.out.splitlines()[1] == f"2 {ADDRESS} {OTHER.hex()} DIFFERS from the majority"
    assert done.out.splitlines()[3] == "index 9: states differ, or hashes are missing"


@pytest.mark.parametrize("hashes", [(SAME, OTHER), (SAME, OTHER, SAME, OTHER)])
def test_without_a_majority_nobody_is_named(asked, hashes):
    done = asked(Store(*hashes))
    assert done.code == 1
    assert "DIFFERS" not in done.out
    assert done.out.count("no majority") == len(hashes)


def test_one_that_does_not_report_is_waited_for_so_long_and_no_longer(asked):
    done = asked(Store(SAME, SAME, None), "--wait", "50ms")
    assert done.code == 1
    assert done.out.splitlines()[2] == f"3 {ADDRESS} no hash"


def test_what_one_has_told_is_kept_though_the_next_does_not_know_it(asked):
    store = Store(SAME, SAME, SAME)
    store.forgets = True
    assert asked(store, "--wait", "5s").code == 0
    assert store.asked == 3


def test_json_and_table_have_it_too(asked):
    found = asked(Store(SAME, OTHER, SAME), "--output", "json")
    assert found.code == 1
    assert found.json["index"] == 9
    assert found.json["agree"] is False
    assert [row["verdict"] for row in found.json["nodes"]] == [
        "agrees",
        "DIFFERS from the majority",
        "agrees",
    ]
    table = asked(Store(SAME, SAME), "--output", "table").out.splitlines()
    assert table[0].split() == ["NODE", "ID", "CLIENT", "ADDR", "SHA256", "VERDICT"]


def test_a_wrong_time_is_wrong_usage(asked):
    assert asked(Store(SAME), "--wait", "soon").code == 2


class TimedStore(Store):
    """Three nodes in virtual time.

    Each hashes for its own number of seconds, and skips the digests that are requested in the meantime.
    """

    def __init__(self, *hash_s):
        super().__init__(SAME, SAME, SAME)
        self.hash_s = dict(enumerate(hash_s, 1))
        self.now = 0
        self.jobs = {node_id: {} for node_id in self.hash_s}
        """By node and index: when the hash is complete."""
        self.index = 0
        self.wrong = set()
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
        return [index for index, until in self.jobs[node_id].items() if until > self.now]

    def commit_digest(self):
        """Start a digest on every idle node."""
        self.index += 1
        for node_id, seconds in self.hash_s.items():
            if not self._running(node_id):
                self.jobs[node_id][self.index] = self.now + seconds
        return self.index

    def digest(self):
        """Node 1 serves the request."""
        self.calls += 1
        if self.calls in self.errors:
            raise self.errors[self.calls]
        return max(self._running(1), default=0) or self.commit_digest()

    def digest_reports(self, index):
        """The hashes that are complete."""
        done = [node_id for node_id, jobs in self.jobs.items() if jobs.get(index, self.now + 1) <= self.now]
        return index, [NodeDigest(each, 1, OTHER if (each, index) in self.wrong else SAME) for each in done]


@pytest.fixture
def timed(monkeypatch):
    def create(*hash_s):
        store = TimedStore(*hash_s)
        monkeypatch.setattr(digest, "time", store)
        return store

    return create


@pytest.mark.parametrize("hash_s", [(0.2, 0.2, 0.5), (5, 5, 5), (4, 5, 7), (7, 5, 4), (1, 1, 10)])
def test_the_command_succeeds_at_any_moment_of_an_automatic_digest(asked, timed, hash_s):
    for tenth in range(10):
        store = timed(*hash_s)
        store.commit_digest()
        store.now = began = max(hash_s) * tenth / 10
        assert asked(store).code == 0
        assert store.now - began < 3 * max(hash_s) + 2


def test_a_skipped_request_joins_the_concurrent_digest(asked, timed):
    store = timed(3, 3, 3)

    def lose_the_race():
        del store.digest
        store.commit_digest()
        return store.commit_digest()

    store.digest = lose_the_race
    assert asked(store).out.splitlines()[-1] == "index 1: all states agree"
    assert store.now < 4


def test_a_later_digest_does_not_hide_a_difference(asked, timed):
    store = timed(0.2, 0.2, 0.2)
    store.jobs[3][0] = 0.5
    store.wrong = {(2, 1)}
    done = asked(store, "--output", "json")
    assert (done.code, done.json["index"], store.index) == (1, 1, 2)


@pytest.mark.parametrize(("busy_s", "digests"), [(0, 1), (0.5, 2)])
def test_a_member_that_is_down_causes_no_retry_but_a_busy_member_does(asked, timed, busy_s, digests):
    store = timed(1, 1, 1_000)
    store.jobs[2][0] = busy_s
    store.rows[2]["reachable"] = False
    assert [row["verdict"] for row in asked(store, "--output", "json").json["nodes"]] == [
        "agrees",
        "agrees",
        "no hash",
    ]
    assert store.index == digests


def test_retries_back_off_while_a_member_never_reports(asked, timed):
    store = timed(0.1, 0.1, 1_000)
    assert asked(store).code == 1
    assert store.index == 6


def test_a_busy_older_node_and_an_election_are_waited_out(asked, timed):
    store = timed(0.2, 0.2, 0.2)
    store.jobs[3][0] = 0.5
    store.errors = {1: Overloaded("still hashing"), 3: NoLeader("election")}
    assert asked(store).code == 0
    assert store.calls == 4
