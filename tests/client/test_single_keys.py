"""A mirror or listing with `exact=True` follows one key, and needs permission for only that key."""

import pytest

from danube_raft import errors


@pytest.mark.parametrize("key", ["/app/config", b"/app/config", b"/app/\xff"])
def test_exact_listing_and_its_watch_omit_longer_keys(danube_node, open_store, key):
    longer_keys = [key + suffix if isinstance(key, str) else key + suffix.encode() for suffix in ("\0", "2", "/a")]
    with open_store(danube_node.endpoint) as store:
        store.put_many(dict.fromkeys([key, *longer_keys], 1))
        records, _, watch = store.list_and_watch(key, exact=True)
        with watch:
            assert records == [store.get(key)]
            store.put_many(dict.fromkeys(longer_keys, 2))
            store.delete(key)
            assert [(event.kind, event.key) for event in watch.changes()] == [("delete", records[0].key)]


def test_exact_mirror_needs_one_key(danube_store):
    with pytest.raises(errors.KeyEmpty):
        danube_store.mirror("", exact=True).open()


@pytest.mark.process
def test_user_with_one_key_mirrors_it(danube_secure_cluster):
    path_key_file = danube_secure_cluster.add_user("by-path", read="/app/config")
    role_key_file = danube_secure_cluster.add_user("by-role")
    with danube_secure_cluster.store() as admin:
        admin.add_role("reader")
        admin.grant_permission("reader", "read", "/app/config")
        admin.grant_role("by-role", "reader")

        for key_file in (path_key_file, role_key_file):
            with danube_secure_cluster.store(key_file=key_file) as store:
                with pytest.raises(errors.PermissionDenied, match="exact=True"):
                    store.mirror("/app/config").open()
                with store.mirror("/app/config", exact=True) as config:
                    assert not config
                    admin.put("/app/config/child", 0)
                    config.wait(admin.put("/app/config", 1).revision)
                    assert {key: record.value for key, record in config.items()} == {"/app/config": 1}
                    admin.delete("/app/config")
