"""No node or tool ever shows passwords, their hashes, token secrets or tokens, not even to an admin."""

import json
import os
import urllib.error
import urllib.request
from base64 import b64encode

import pytest

from danube_raft import Prefix, when
from danube_raft.client.core.operation import Request
from danube_raft.errors import DanubeRaftError
from danube_raft.offline.saved_snapshot import load_native
from danube_raft_cli.ui.api import UiApi
from tests.etcd.api.gateway import post_json, reported_leader
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import RealNode, until

pytestmark = pytest.mark.process

PASSWORDS = {"root": "set-natively-4711", "app": "set-by-etcd-0815"}
WRONG_PASSWORD = "mistyped-1234"
APP_SENDER = 'user="app" host="127.0.0.1" api="etcd"'
COMMANDS = (
    "export",
    "user list -o json",
    "role list -o json",
    "user whoami",
    "doctor",
    "node status -o json",
    "top -o json --once",
)
LEAK_PREFIX_BYTES = 12
"""A prefix of this length counts as a leak, because a log line may shorten a value."""


def fetch(url, token="", **fields):
    """The body of the response, also of an error."""
    data = json.dumps(fields).encode() if "/v3/" in url else None
    try:
        with urllib.request.urlopen(
            urllib.request.Request(url, data, {"Authorization": token}), timeout=20
        ) as response:
            return response.readline() if data else response.read()
    except urllib.error.HTTPError as error:
        with error:
            return error.read()


def encodings(secret):
    """A secret as text, inside the repr of bytes, as hex, and as base64 at each alignment."""
    prefix = secret[:LEAK_PREFIX_BYTES]
    texts = [
        repr(prefix)[2:-1],
        prefix.hex(),
        *(b64encode(secret[offset : offset + LEAK_PREFIX_BYTES]).decode() for offset in range(3)),
    ]
    return [prefix, *(item.encode() for item in texts)]


def native_outputs(store, endpoint, accounts):
    """Everything that the client and the web UI return."""
    last = store.put("/last", b"1").revision
    with store.watch("", from_revision=1) as watch:
        for event in watch:
            yield event
            if event.key == "/last":
                break
    yield [store.get_prefix("", revision=revision) for revision in range(1, last + 1)]
    with store.mirror("") as mirror:
        yield dict(mirror)
    yield store.txn(when().then(Prefix("/").get()))
    yield store.status(), store.diagnostics(), store.usage(), store.users(), store.roles(), store.whoami()
    api = UiApi(store, endpoint)
    yield [
        read({"key": "/danube-raft/users/app", "prefix": "/danube-raft/users/"}) for read in api.read_handlers.values()
    ]
    yield api.changes({})
    password_hash, secret, _ = accounts["app"]
    for op, *arguments in (
        ("user_login", "app"),
        ("user_create", "app", password_hash, secret),
        ("user_password", "missing", password_hash, secret),
        ("user_password", "app", password_hash.decode(), secret),
    ):
        with pytest.raises(DanubeRaftError) as raised:
            store._send(Request(op, tuple(arguments), tuple))
        yield raised.value.message, raised.value.details


def etcd_outputs(url, token):
    """Responses and errors of the etcd port."""
    all_keys_range = {"key": "AA==", "range_end": "AA=="}
    for sent_token in (token, token + "0"):
        yield fetch(f"{url}/metrics", sent_token)
        for path, fields in (
            ("kv/range", all_keys_range),
            ("auth/user/get", {"name": "app"}),
            ("auth/user/add", {"name": "app", "password": PASSWORDS["app"]}),
            ("auth/user/changepw", {"name": "app", "password": [WRONG_PASSWORD]}),
            ("auth/authenticate", {"name": "app", "password": WRONG_PASSWORD}),
            ("maintenance/status", {}),
        ):
            yield fetch(f"{url}/v3/{path}", sent_token, **fields)


def test_no_output_contains_a_secret(tmp_path):
    etcd, health = (f"127.0.0.1:{port}" for port in free_ports(2))
    node = RealNode(tmp_path / "data", etcd_listen=etcd, health_listen=health, log_level="debug", slow_request_ms=1)
    node.endpoint = f"unix:{node.data_dir}/run/clients"
    client = {"env": os.environ | {"DANUBE_RAFT_ENDPOINTS": node.endpoint}, "text": False}
    with node, node.store(raw=True) as store:
        until(lambda: reported_leader(etcd), "the etcd port")
        # The node records requests for `top` from this call on.
        store.usage()
        store.create_user("root", PASSWORDS["root"])
        store.grant_role("root", "root")
        assert "code" not in post_json(etcd, "auth/user/add", name="app", password=PASSWORDS["app"])
        store.set_user("app", read="*")
        store.enable_auth()
        tokens = [
            post_json(etcd, "auth/authenticate", name=name, password=item)["token"] for name, item in PASSWORDS.items()
        ]
        node.run("snapshot", "save", str(tmp_path / "saved.snap"), check=True, **client)
        accounts = load_native(tmp_path / "saved.snap", None)[1].users.accounts.by_name

        outputs = [body for token in tokens for body in etcd_outputs(f"http://{etcd}", token)]
        outputs += [repr(item).encode() for item in native_outputs(store, node.endpoint, accounts)]
        outputs += [fetch(f"http://{health}/{path}") for path in ("metrics", "health", "ready")]
        for command in COMMANDS:
            result = node.run(*command.split(), **client)
            assert result.stdout, result.stderr
            outputs.append(result.stdout + result.stderr)
        store.set_password("app", WRONG_PASSWORD)

        def is_stale_token_logged():
            fetch(f"http://{etcd}/v3/kv/range", tokens[1], key="AA==")
            return f'password has changed" {APP_SENDER}' in node.log_path.read_text()

        until(is_stale_token_logged, "the denial in the log")
        node.stop()
    outputs.append(node.log_path.read_bytes())
    for line in (
        'admin change: op="auth_enable" outcome="done" user="" host="local" api="native"',
        'admin change: op="user_create" name="app" outcome="done" user="" host="127.0.0.1" api="etcd"',
        f'may not change users or roles: admin permission is required" {APP_SENDER}',
    ):
        assert line.encode() in outputs[-1]

    stored_secrets = [item for account in accounts.values() for item in (account.password_hash[7:], account.secret)]
    texts = [*PASSWORDS.values(), WRONG_PASSWORD, *(part for token in tokens for part in token.split("."))]
    snapshot = (tmp_path / "saved.snap").read_bytes()
    assert all(secret in snapshot for secret in stored_secrets), "the search would find them"
    for secret in (*stored_secrets, *(text.encode() for text in texts)):
        assert not [output for output in outputs for form in encodings(secret) if form in output]
