"""Uses of the public API that must pass a type check. mypy checks this file with the source, and nothing runs it."""

from contextlib import aclosing, closing
from typing import assert_type

from danube_raft import (
    AsyncMetadataStore,
    Condition,
    Consistency,
    Counter,
    Event,
    Key,
    Leadership,
    Lock,
    MetadataStore,
    Prefix,
    PutResult,
    Record,
    Step,
    Txn,
    when,
)
from danube_raft.wire import local, peer


def close_generators(store: MetadataStore) -> None:
    with closing(store.get_many(["/a"])) as records, closing(store.pages("/")) as pages:
        assert_type(next(records), Record | None)
        assert_type(next(pages), list[Record])
    with closing(store.leadership().changes()) as changes, closing(store.watch("/")):
        assert_type(next(changes), Leadership)


async def close_async_generators(store: AsyncMetadataStore) -> None:
    async with aclosing(store.get_many(["/a"])) as records, aclosing(store.pages("/")) as pages:
        assert_type(await anext(records), Record | None)
        assert_type(await anext(pages), list[Record])
    async with aclosing(store.leadership().changes()) as changes, aclosing(store.watch("/")):
        assert_type(await anext(changes), Leadership)


def run_inferred_lists(store: MetadataStore, lock: Lock, key: Key) -> None:
    steps = [key.put(1), key.delete(), key.get(), Prefix("/a/").get(), Counter("ids").allocate()]
    steps_with_tuple_results = [key.put(1), Prefix("/a/").get()]
    conditions = [key.exists(), key.version > 1, *key.has(value=1), *lock.fence]
    conditions_and_tuples = [key.exists(), key.has(value=1)]
    conditions_and_sequences = [lock.fence, key.exists(), key.has(value=1)]
    store.txn(when(conditions).then(*steps).otherwise(*steps_with_tuple_results))
    store.txn(when(*conditions, *conditions_and_tuples, *conditions_and_sequences))


def run_annotated_lists(store: MetadataStore, lock: Lock, key: Key) -> None:
    put = key.put(1)
    delete: Step[int] = key.delete()
    steps: list[Step] = [put]
    steps.append(delete)
    nested_steps: list[Step | Txn] = [key.get(), when(key.exists()).then(*steps)]
    conditions: list[Condition] = [key.exists(), *lock.fence]
    outcome = store.txn(when(*conditions).then(*steps).otherwise(*nested_steps))
    assert_type(outcome[put], PutResult)
    assert_type(outcome[delete], int)


def keep_message_unions_out_of_loops() -> None:
    """An application's mypy also checks these modules, and a loop over `type[Message]` stalls mypy 2.5."""
    assert_type(local.KINDS, tuple[type, ...])
    assert_type(peer.KINDS, tuple[type, ...])


def coordinate(store: MetadataStore, level: Consistency) -> None:
    with store.lease() as lease, store.election("/leader").campaign("b1", lease=lease) as leader:
        assert_type(leader.proclaim("ready"), PutResult)
    assert_type(next(store.election("/leader").observe()), Record | None)
    assert_type(store.update("/count", int, default=0), int)
    store.get("/a", consistency=level)


def make_typos(store: MetadataStore, event: Event) -> object:
    """mypy reports a comment that suppresses no error."""
    store.count(consistency="linearisable")  # type: ignore[arg-type]
    MetadataStore("a:1", consistency="serializable")  # type: ignore[arg-type]
    store.grant_permission("role", "rw", "/a")  # type: ignore[arg-type]
    Prefix("/").get(order="revision")  # type: ignore[arg-type]
    return (
        event.kind == "deleted",  # type: ignore[comparison-overlap]
        store.members()[0]["kind"] == "Voter",  # type: ignore[comparison-overlap]
        store.status()["role"] == "master",  # type: ignore[comparison-overlap]
        store.audit([1])[1].cause == "expired",  # type: ignore[comparison-overlap]
    )
