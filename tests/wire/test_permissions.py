"""The permissions that a range needs."""

import pytest

from danube_raft.wire.byte_key import ByteKey
from danube_raft.wire.permissions import shared_prefix


@pytest.mark.parametrize(
    ("start", "end", "prefix"),
    [
        ("/t/", "/t0", "/t/"),
        ("/t/a", "/t/c", "/t/"),
        ("/a", "/b", "/a"),
        # The range between these two includes keys that are not UTF-8.
        ("/x\x7f", "/x\x80", "/x"),
        ("/é", "/ê", "/é"),
        ("/é", "/í", ByteKey(b"/\xc3")),
    ],
)
def test_the_prefix_covers_all_keys_of_the_range(start, end, prefix):
    assert shared_prefix(start, end) == prefix
