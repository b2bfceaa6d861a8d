"""The procedures that change users, roles, authentication and the quota, on a real node.

Each trial starts with the user `app`, which has the role `reader` and an access key for `host1`, and with the user
`root` and the role `spare`.
"""

from functools import partial
from pathlib import Path
from types import SimpleNamespace

import bcrypt

from danube_raft.wire.credentials import UserKey, public_key, read_file
from tests.cli.procedures.key_files import read_key_files
from tests.cli.procedures.procedure import Procedure, Trial

FAST_SALT = bcrypt.gensalt(4)


def reset(store):
    store.disable_auth()
    for name in store.users():
        store.remove_user(name)
    for role in store.roles():
        store.remove_role(role)
    store.set_quota(256 << 20)
    store.add_role("spare")
    store.add_role("reader")
    store.grant_permission("reader", "read", "/a")
    store.set_user("app", ["/a"])
    store.add_user_key("app", "host1", public_key(bytes(range(32))))
    store.grant_role("app", "reader")
    store.create_user("root", "secret")
    store.grant_role("root", "root")


def read_state(store):
    quota_bytes = store.quota()["quota_bytes"]
    return SimpleNamespace(
        quota_bytes=quota_bytes,
        users=store.users(),
        roles=store.roles(),
        is_auth_enabled=store.auth_status()["enabled"],
        files=read_key_files(),
    )


def get_field(state, user, field):
    return state.users.get(user, {}).get(field, ())


def has_key(state, user, owner):
    """Whether a key file has the secret of the registered access key."""
    public_keys = [public_key(read_file(name, UserKey)[0].secret) for name in state.files]
    return dict(get_field(state, user, "keys")).get(owner) in public_keys


def row(name, is_intended, *missing_targets, steps=(), given=(), remedy=()):
    """`name` is the command line, unless there are `steps`. The commands in `given` run before the trial."""

    def prepare(secured_node, run, monkeypatch):
        endpoint, key_file, store = secured_node
        monkeypatch.setenv("DANUBE_RAFT_ENDPOINTS", endpoint)
        monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", str(key_file))
        monkeypatch.setenv("DANUBE_RAFT_TIMEOUT", "30s")
        monkeypatch.setattr(bcrypt, "gensalt", lambda *_, **__: FAST_SALT)
        reset(store)
        for command in given:
            assert run(*command.split()).code == 0
        read = partial(read_state, store)
        yield Trial(steps or [name], read, lambda: is_intended(read()), missing_targets, remedy)

    return Procedure(name, prepare, bool(missing_targets), max_interruptions=5 if remedy else 2)


def delete_file(name):
    return partial(Path(name).unlink, missing_ok=True)


REPLACE_ACCESS_KEY = [delete_file("app-host1.key"), "user key remove app host1", "user key add app host1"]
ENABLE_PASSWORDS = [
    "user add root --password",
    "user grant-role root root",
    "role add patroni",
    "role grant patroni readwrite /service/ --prefix",
    "user add patroni --password",
    "user grant-role patroni patroni",
    "auth enable",
]

PROCEDURES = [
    row(
        "user add new --read /b",
        lambda state: has_key(state, "new", "new") and get_field(state, "new", "read"),
        remedy=[delete_file("new.key"), "user add new --read /b", "user key add new new"],
    ),
    row(
        "user add new --password --read /b",
        lambda state: get_field(state, "new", "has_password") and get_field(state, "new", "read"),
        remedy=["user set new --read /b"],
    ),
    row("user set app --read /b", lambda state: list(get_field(state, "app", "read")) == ["/b"], "user set typo"),
    row("user remove app", lambda state: list(state.users) == ["root"], "user remove typo"),
    row(
        "user key add app host2",
        lambda state: has_key(state, "app", "host2"),
        "user key add typo host2",
        "user key add app host1",
        remedy=[delete_file("app-host2.key"), "user key add app host2"],
    ),
    row(
        "user key remove app host1",
        lambda state: not state.users["app"]["keys"],
        "user key remove typo host1",
        "user key remove app typo",
    ),
    row("user password set app", lambda state: get_field(state, "app", "has_password"), "user password set typo"),
    row(
        "user password remove root",
        lambda state: not state.users["root"].get("has_password"),
        "user password remove typo",
    ),
    row(
        "user grant-role app spare",
        lambda state: list(get_field(state, "app", "roles")) == ["reader", "spare"],
        "user grant-role typo spare",
        "user grant-role app typo",
    ),
    row(
        "user revoke-role app reader",
        lambda state: not state.users["app"].get("roles"),
        "user revoke-role typo reader",
        "user revoke-role app typo",
    ),
    row("role add new", lambda state: "new" in state.roles),
    row("role remove reader", lambda state: list(state.roles) == ["spare"], "role remove typo"),
    row("role grant spare read /b", lambda state: len(state.roles["spare"]) == 1, "role grant typo read /b"),
    row(
        "role revoke reader /a",
        lambda state: not state.roles["reader"],
        "role revoke typo /a",
        "role revoke reader /typo",
    ),
    row("auth enable", lambda state: state.is_auth_enabled),
    row("auth disable", lambda state: not state.is_auth_enabled, given=["auth enable"]),
    row("quota set 300MiB", lambda state: state.quota_bytes == 300 << 20, "quota set 300"),
    row(
        "guide: replace an access key",
        lambda state: has_key(state, "app", "host1"),
        steps=REPLACE_ACCESS_KEY,
        remedy=REPLACE_ACCESS_KEY,
    ),
    row(
        "guide: enable passwords",
        lambda state: state.is_auth_enabled and state.roles["patroni"] and get_field(state, "patroni", "roles"),
        "auth enable",
        given=["user remove root"],
        steps=ENABLE_PASSWORDS,
        remedy=ENABLE_PASSWORDS,
    ),
]
