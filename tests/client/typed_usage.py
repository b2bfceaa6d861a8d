"""Uses of the public API that must pass a type check. mypy checks this file with the source, and nothing runs it."""

from contextlib import aclosing, closing
from typing import assert_type

from danube_raft import AsyncMetadataStore, Leadership, MetadataStore, Record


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
