"""Followers observe an election, and the leader publishes values."""

import asyncio
import pickle
import threading
from contextlib import aclosing, closing, suppress
from dataclasses import dataclass

import pytest
from pydantic import TypeAdapter

from danube_raft import AsyncMetadataStore, MetadataStore, Watch, errors
from danube_raft.client.sync.wakeup import Wakeup
from tests.support.nodes.real_node import until


def test_observer_gets_each_leader_each_value_and_each_vacancy(danube_store):
    election = danube_store.election("/leader")
    with closing(election.observe()) as leaders:
        assert next(leaders) is None
        first = election.campaign("b1").open()
        second = danube_store.lease_grant(60_000)
        assert not danube_store.try_lock("/leader", second, value="b2")
        danube_store.try_lock("/leader", second, value="b2, waiting")
        danube_store.put("/leader/notes", "data")
        written = first.proclaim("b1, ready")
        first.close()
        danube_store.lease_revoke(second)

        assert next(leaders).value == "b1"
        proclaimed = next(leaders)
        assert (proclaimed.value, proclaimed.mod_revision) == ("b1, ready", written.revision)
        assert next(leaders).value == "b2, waiting"
        assert next(leaders) is None


async def test_async_observer_starts_with_current_leader(danube_node):
    async with AsyncMetadataStore(danube_node.endpoint) as store:
        election = store.election("/leader")
        async with aclosing(election.observe()) as leaders:
            async with election.campaign("b1") as leader:
                assert await anext(leaders) == await election.leader()
                await leader.proclaim({"port": 6650})
                assert (await anext(leaders)).value == {"port": 6650}
            assert await anext(leaders) is None
            await store.aclose()
            assert [leader async for leader in leaders] == []


def test_observer_lists_again_after_compaction_and_outage(danube_store, monkeypatch):
    election = danube_store.election("/leader")
    changes, list_and_watch = Watch.changes, danube_store.list_and_watch

    def fail_to_list(_prefix):
        monkeypatch.setattr(danube_store, "list_and_watch", list_and_watch)
        raise errors.NoLeader

    def fall_behind(_watch):
        monkeypatch.setattr(Watch, "changes", changes)
        monkeypatch.setattr(danube_store, "list_and_watch", fail_to_list)
        raise errors.Compacted

    with election.campaign("b1") as leader, closing(election.observe()) as leaders:
        assert next(leaders).value == "b1"
        monkeypatch.setattr(Watch, "changes", fall_behind)
        leader.proclaim("skipped")
        leader.proclaim("latest")
        assert next(leaders).value == "latest"


def test_observer_pauses_between_failing_watches_until_its_client_is_closed(danube_node, monkeypatch):
    steps = []

    def fail(_watch):
        steps.append("watch")
        assert len(steps) < 4, "the observer does not pause"
        raise errors.Overloaded

    def pause(_wakeup, _duration_ms):
        steps.append("pause")
        if len(steps) == 4:
            store.close()

    monkeypatch.setattr(Watch, "changes", fail)
    monkeypatch.setattr(Wakeup, "wait", pause)
    with MetadataStore(danube_node.endpoint) as store:
        assert list(store.election("/leader").observe()) == [None]
    assert steps == ["watch", "pause"] * 2


@pytest.mark.process
def test_observer_with_local_reads_does_not_start_with_a_deposed_leader(danube_cluster):
    follower = next(node for node in danube_cluster.nodes if node is not danube_cluster.leader())
    with (
        danube_cluster.store() as store,
        MetadataStore(follower.config.client_address, consistency="stale", timeout_ms=2_000) as stale_store,
    ):
        with store.election("/leader").campaign("b1"):
            until(lambda: stale_store.keys("/leader/"), "the replication")
            danube_cluster.partition(follower)
        # Like `leader`, the observer fails unless the client has discovered another node.
        with suppress(errors.NoLeader, errors.Timeout), closing(stale_store.election("/leader").observe()) as leaders:
            assert next(leaders) is None


def test_closing_client_ends_waiting_observer(danube_node):
    seen = []
    with MetadataStore(danube_node.endpoint) as store:
        observer = threading.Thread(target=lambda: [*map(seen.append, store.election("/leader").observe())])
        observer.start()
        until(lambda: seen, "the first result")
    observer.join(20)
    assert not observer.is_alive()
    assert seen == [None]


def test_proclamation_keeps_token_and_lease(danube_store):
    with danube_store.election("/leader").campaign("b1") as leader:
        leader.proclaim(None)
        record = danube_store.get(leader.key)
        assert (record.value, record.create_revision, record.lease) == (None, leader.token, leader.id)


def test_proclamation_is_fenced_even_if_the_client_has_not_noticed_the_loss(danube_store, monkeypatch):
    with pytest.raises(errors.LeaseNotFound, match="not held yet"):
        danube_store.election("/leader").campaign("b1").proclaim("early")

    with closing(danube_store.election("/leader").campaign("b1").open()) as leader:
        monkeypatch.setattr(leader._async_resource, "_mark_lost", lambda _: None)
        danube_store.delete(leader.key)
        with pytest.raises(errors.LeaseNotFound, match="nothing was written"):
            leader.proclaim("late")
        assert danube_store.keys("/leader/") == []


def test_callback_can_proclaim(danube_store):
    election = danube_store.election("/leader")
    with election.campaign(0) as leader, danube_store.mirror("/in/", on_change=lambda e: leader.proclaim(len(e))):
        danube_store.put("/in/a", 1)
        until(lambda: election.leader().value == 1, "the proclamation")


# ---------------------------------------------------------------- closing an observer


def test_another_thread_ends_a_waiting_observer(danube_store, threads, monkeypatch):
    changes = Watch.changes
    watches = []
    monkeypatch.setattr(Watch, "changes", lambda watch: watches.append(watch) or changes(watch))
    with danube_store.election("/leader").observe() as leaders:
        seen = threads.submit(list, leaders)
        until(lambda: watches and watches[0].connected, "the wait")
    assert seen.result(20) == [None]
    assert watches[0].closed


def test_another_thread_ends_an_observer_in_its_pause(danube_store, threads, monkeypatch):
    def fail(_watch):
        raise errors.Overloaded

    monkeypatch.setattr(Watch, "changes", fail)
    monkeypatch.setattr("danube_raft.client.sync.election.RETRY_BACKOFF_MIN_MS", 600_000)
    with danube_store.election("/leader").observe() as leaders:
        seen = threads.submit(list, leaders)
        until(lambda: leaders._follower._wakeup, "the pause")
    assert seen.result(20) == [None]


@pytest.mark.parametrize("has_result", [False, True])
async def test_another_task_ends_an_observer_that_lists_or_waits(danube_node, has_result):
    async with AsyncMetadataStore(danube_node.endpoint) as store:
        async with store.election("/leader").observe() as leaders:
            if has_result:
                assert await anext(leaders) is None
            reader = asyncio.create_task(anext(leaders, "ended"))
            await asyncio.wait([reader], timeout=0)
        assert await asyncio.wait_for(reader, 20) == "ended"
        assert [leader async for leader in leaders] == []


def test_observer_that_is_closed_first_yields_nothing(danube_store):
    leaders = danube_store.election("/leader").observe()
    leaders.close()
    assert list(leaders) == []


def test_dropped_observer_closes_its_watch(danube_store):
    leaders = danube_store.election("/leader").observe()
    next(leaders)
    watch = leaders._follower._watch
    del leaders
    assert watch.closed


# ---------------------------------------------------------------- custom codecs


@dataclass(frozen=True)
class Job:
    name: str


class JobCodec:
    adapter = TypeAdapter(Job)

    def encode(self, value):
        return self.adapter.dump_json(value, warnings=False)

    def decode(self, data):
        return self.adapter.validate_json(data)


class PickleCodec:
    encode = staticmethod(pickle.dumps)
    decode = staticmethod(pickle.loads)


@pytest.mark.parametrize("codec", [JobCodec(), PickleCodec()], ids=["pydantic", "pickle"])
@pytest.mark.parametrize("value", ["b1", Job("b1"), None])
def test_leader_has_the_value_that_was_passed(danube_store, codec, value):
    store = danube_store.with_options(codec=codec)
    election = store.election("/leader")
    with election.campaign(value) as leader, election.observe() as leaders:
        assert election.leader().value == next(leaders).value == value
        leader.proclaim("ready")
        assert next(leaders).value == "ready"

    store.try_lock("/lock", store.lease_grant(60_000), value=value)
    assert store.election("/lock").leader().value == value


@pytest.mark.parametrize("value", [7, {"name": "b1"}, '{"name": "b1"}'])
def test_value_that_the_codec_would_change_is_rejected(danube_store, value):
    store = danube_store.with_options(codec=JobCodec())
    election = store.election("/leader")
    with store.lease() as lease, election.campaign("b1") as leader:
        revision = store.revision()
        for use in (
            election.campaign,
            leader.proclaim,
            lambda value: store.lock("/lock", value=value),
            lambda value: store.lock("/lock", value=value, lease=lease),
            lambda value: store.try_lock("/lock", lease, value=value),
        ):
            with pytest.raises(errors.InvalidArgument, match="which is not equal"):
                use(value)
        assert store.revision() == revision
