"""`after` continues a listing of `get_prefix` or `keys`."""

import random

import pytest

from danube_raft import errors
from danube_raft.wire.byte_key import key_bytes
from danube_raft.wire.limits import MAX_KEY_BYTES

PARTS = [b"a", b"b", b"/", b"\0", b"\xff", "é".encode(), b"\xc3"]


@pytest.fixture
def client(danube_node, open_store):
    with open_store(danube_node.endpoint) as store:
        yield store


def test_page_matches_model(client):
    rng = random.Random(0)

    def choose_key():
        return rng.choice([b"/o", b"/p/", b"/p/", b"/q"]) + b"".join(rng.choices(PARTS, k=rng.randrange(3)))

    stored_keys = sorted({choose_key() for _ in range(80)})
    client.put_many(dict.fromkeys(stored_keys, 1))
    for _ in range(100):
        after, limit, reverse = choose_key(), rng.choice([None, 1, 5]), rng.random() < 0.5
        following = [key for key in stored_keys if (key < after if reverse else key > after)]
        expected = sorted([key for key in following if key.startswith(b"/p/")], reverse=reverse)[:limit]

        options = {"after": after.decode() if after.isascii() else after, "limit": limit, "reverse": reverse}
        assert [key_bytes(key) for key in client.keys("/p/", **options)] == expected
        assert [key_bytes(record.key) for record in client.get_prefix("/p/", **options)] == expected


@pytest.mark.parametrize("reverse", [False, True])
def test_pages_from_an_empty_key_cover_the_prefix(client, reverse):
    stored_keys = ["/p/", "/p/a", "/p/a\0", "/p/b".ljust(MAX_KEY_BYTES, "b"), "/p/c"]
    client.put_many(dict.fromkeys(stored_keys, 1))
    listed_keys = [""]
    while page := client.keys("/p/", after=listed_keys[-1], limit=1, reverse=reverse):
        listed_keys += page
    assert listed_keys[1:] == sorted(stored_keys, reverse=reverse)


def test_after_must_be_a_key(store):
    with pytest.raises(errors.InvalidArgument, match="after must be a string or bytes"):
        store.keys("/p/", after=0)


def test_page_needs_only_the_permission_for_its_prefix(danube_secure_cluster):
    with danube_secure_cluster.store() as admin:
        admin.put_many({"/o": 1, "/p/a": 1, "/q": 1})
    with danube_secure_cluster.store(key_file=danube_secure_cluster.add_user("pager", read="/p")) as user:
        assert [user.keys("/p/", after=key) for key in ("/a", "/p/", "/z")] == [["/p/a"], ["/p/a"], []]
        assert [user.keys("/p/", after=key, reverse=True) for key in ("/a", "/p/b", "/z")] == [[], ["/p/a"], ["/p/a"]]
