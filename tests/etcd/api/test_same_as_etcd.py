"""JSON requests and every etcdctl command get the same responses from three nodes as from a real etcd, before and after
a leader failover."""

import json
import random
import re
import shlex
import subprocess
import textwrap
from base64 import b64decode, b64encode, urlsafe_b64encode
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from wsproto.events import BytesMessage, CloseConnection, Ping, TextMessage

from tests.etcd.api import differences
from tests.etcd.api.calls import call
from tests.etcd.api.gateway import fetch, post_json, reported_leader
from tests.etcd.api.websocket_client import WebSocket
from tests.support.etcd.hosts import (
    real_etcd,
)
from tests.support.etcd.real_etcd_versions import installed_program
from tests.support.nodes.real_node import until
from tests.support.suite.seeds import series

pytestmark = [pytest.mark.process, pytest.mark.timeout(600, method="signal")]

REQUESTS = """
kv/put {"key": "/k/a", "value": "1"}
kv/put {"key": "/k/b", "value": "2"}
kv/put {"key": "/k/c", "value": "3", "prev_kv": true}
kv/put {"key": "/k/a", "value": "4", "prevKv": true}
kv/range {"key": "/k/", "rangeEnd": "/k0", "limit": "2"}
kv/range {"key": "/k/", "range_end": "/k0", "limit": -1, "revision": -1}
kv/range {"key": "/k/", "range_end": "/k0", "sort_order": "DESCEND", "sort_target": "MOD", "limit": 1}
kv/range {"key": "/k/", "range_end": "/k0", "sort_order": 2, "sort_target": 4}
kv/range {"key": "/k/", "range_end": "/k0", "sort_target": 7}
kv/range {"key": "/k/", "range_end": "/k0", "min_mod_revision": 4}
kv/range {"key": "/k/", "range_end": "/k0", "max_mod_revision": 4, "limit": 1}
kv/range {"key": "/k/", "range_end": "/k0", "max_create_revision": 3, "count_only": true}
kv/range {"key": "/k0", "range_end": "/k/"}
kv/range {"key": "/k/a", "min_mod_revision": 1000}
kv/range {}
kv/put {"key": "/k/a", "lease": -1}
kv/put {"key": "/k/a", "value": "1", "ignore_value": true}
kv/put {"key": "/k/a", "lease": 4, "ignore_lease": true}
kv/txn {}
kv/txn {"success": [{}]}
kv/txn {"success": [{"request_put": {"key": "/x"}}, {"request_delete_range": {"key": "/x"}}]}
kv/txn {"success": [{"request_delete_range": {"key": "/x"}}, {"request_delete_range": {"key": "/x"}}]}
kv/txn {"success": [{"request_put": {"key": "/x"}}, {"request_range": {"key": "/", "range_end": "0"}}]}
kv/txn {"success": [{"request_range": {"key": "/k/a", "revision": 3}}, \
{"request_range": {"key": "/k/a", "count_only": true}}]}
kv/txn {"success": [{"request_range": {"key": "/k/a", "revision": 3000}}]}
kv/txn {"compare": [{"key": "/k/", "range_end": "/k0", "target": "MOD", "result": "LESS", "mod_revision": 100}]}
kv/txn {"compare": [{"key": "/none", "target": "VALUE", "result": "NOT_EQUAL", "value": "1"}]}
kv/txn {"compare": [{"key": "/none", "target": "VERSION", "result": "LESS", "version": 1}]}
kv/txn {"compare": [{"key": "/k/a", "target": "MOD", "version": 3}]}
lease/grant {"TTL": 100, "ID": 4711}
lease/grant {"TTL": 100, "ID": 4711}
lease/grant {"TTL": -1, "ID": 5}
lease/revoke {"ID": 5}
lease/grant {"TTL": "9000000001"}
lease/revoke {"ID": 0}
lease/keepalive {"ID": 12}
watch {"create_request": {"key": "/k/b", "start_revision": 3}}
watch {"create_request": {"key": "/k0", "range_end": "/k/"}}
watch {"create_request": {"key": "/k/a", "start_revision": -1}}
kv/compaction {"revision": -1}
cluster/member/remove {"ID": 5}
auth/authenticate {"name": "a", "password": "b"}
nothing {}
"""
"""A path and a message, in which keys and values are not in base64 yet. No lease with a short TTL may remain, because
it could expire in only one of the clusters before `lease list`."""

COMMANDS = r"""
get / --prefix -w json
put /a 1
put /a 2 --prev-kv
put /b -- -x
get /a
get /a -w json
get /a -w fields
get /a --print-value-only
get /a --hex
get / --prefix
get / --prefix --keys-only
get / --prefix --count-only -w json
get / --prefix --limit 1 -w json
get / --prefix --sort-by MODIFY --order DESCEND
get / --prefix --sort-by VALUE --order ASCEND
get /a /b
get /a --from-key
get /a --rev 2
get /a --rev 100
get /none -w json
get /a --consistency s
get ""
put "" x
put /a 3 --ignore-value
put /a --ignore-value --prev-kv
put /none --ignore-value
put /a 5 --lease 1234
put /a 5 --ignore-lease
del /b --prev-kv
del /none
put /x/1 1
put /x/2 2
put /x/3 3
del /x/1 /x/3
del /x --prefix -w json
put /y/1 1
del /y --from-key --prev-kv
txn < mod("/a") > "0"||put /t 1|get /t|get / --prefix --keys-only||put /t 2||
txn < value("/a") = "zz"||put /t 1||put /t 2|del /t||
txn < value("/a") = "zz"||put /t 1||put /t 2|get /t||
txn -w json < ver("/t") = "1"||del /t|get /t||get /a||
txn -w fields < create("/a") != "1"||get /a||||
txn < ver("/a") > "0"||put /t 1|put /t 2||||
watch / --prefix --rev 2 --prev-kv -w json
watch /a /c --rev 2
lease grant 100
put /l 1 --lease LEASE
get /l -w json
lease list
lease timetolive LEASE --keys
lease timetolive LEASE -w json
lease timetolive 1234
lease keep-alive --once LEASE
lease keep-alive --once 1234
lock name echo locked
elect office value
elect office --listen
alarm list
alarm disarm
auth status
endpoint health
endpoint status
endpoint status -w json
endpoint hashkv
endpoint hashkv -w json
member list
member list -w json
member list -w table
member remove 1234
member promote 1234
member update 1234 --peer-urls http://127.0.0.1:1
move-leader 1234
defrag
KILL THE LEADER
put /a 6
get / --prefix -w json
txn < value("/a") = "6"||put /t 1|del /a||get /a||
watch / --prefix --rev 2 -w json
lease timetolive LEASE --keys
lease keep-alive --once LEASE
lease revoke LEASE
lease revoke LEASE
lease timetolive LEASE
lease grant 1
get /l
lock name echo locked
member list
compaction 5
compaction 5
compaction 1000
get /a --rev 4
watch /a --rev 2
compaction 6 --physical
user add app:secret
user add app:secret
user add certified --no-password
user add long:ppppppppppppppppppppppppppppppppppppppppppppppppppppppppppppppppppppppppp
role add readers
role grant-permission readers read /a --prefix
role grant-permission readers readwrite /z --from-key
user grant-role app readers
user get app --detail
user list
role list
role get readers
role revoke-permission readers /b
role delete readers
user delete app
downgrade validate 3.6
"""
"""One command per line. The text after `<` is its stdin, with `|` standing for a newline."""
ENDLESS_COMMANDS = {"watch": 1, "elect": 2}
"""Commands that never exit, and the number of output lines to read from each."""
TIMEOUT_S = 20
NODES = 3


def run_etcdctl(etcdctl, addresses, directory, command):
    """The output and exit code of a command."""
    line, _, stdin_text = command.replace("FIRST", addresses[0]).partition(" < ")
    words = shlex.split(line)
    endpoints_option = () if "--endpoints" in words else (f"--endpoints={','.join(addresses)}",)
    command_line = [etcdctl, "--command-timeout=5s", *endpoints_option, *words]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(command_line, text=True, cwd=directory, **pipes) as process:
        if words[0] in ENDLESS_COMMANDS:
            lines = [process.stdout.readline() for _ in range(ENDLESS_COMMANDS[words[0]])]
            process.kill()
            return "".join(lines)
        output, _ = process.communicate(stdin_text.replace("|", "\n"), TIMEOUT_S)
        return f"{output}exit code {process.returncode}"


def mask_varying_values(output):
    """Mask the values that differ between any two clusters: IDs, addresses, hashes and times."""
    output = re.sub(r'\{"level":.*\n', "", output)
    output = re.sub(r"127\.0\.0\.1:\d+", "ADDRESS", output)
    output = re.sub(r"\b[0-9a-f]{11,20}\b", "ID", output)
    output = re.sub(r"(\blease |\"lease\":|\"I[dD]\":|\"id\":|office/)\w+", r"\1ID", output)
    output = re.sub(r"(\"hash\":|ADDRESS, )\d+", r"\1HASH", output)
    output = re.sub(r"[\d.]+(µs|ms|s)\b|(?<=\"ttl\":)\d+", "TIME", output)
    return re.sub(r" +|─+", " ", output)


def await_replicas(addresses):
    """Wait until each running node has applied every write, because any node may serve a watch or a local read."""
    for address in addresses:
        post_json(address, "kv/range", key="AA==")


def is_linearizable(command):
    return command.startswith(("get ", "put ", "del ", "txn ")) and "--consistency" not in command


def run_all_commands(etcdctl, directory, cluster):
    """The output of every command."""
    results, lease = [], ""
    for command in COMMANDS.strip().splitlines():
        if command == "KILL THE LEADER":
            cluster.kill_leader()
            continue
        if not is_linearizable(command):
            await_replicas(cluster.addresses)
        output = run_etcdctl(etcdctl, cluster.addresses, directory, command.replace("LEASE", lease))
        if command.startswith("lease grant"):
            lease = output.split()[1]
        results.append((command, mask_varying_values(output)))
    return results


def encode_base64_fields(value):
    """The message with its keys and values in base64."""
    if isinstance(value, list):
        return [encode_base64_fields(each) for each in value]
    if not isinstance(value, dict):
        return value
    bytes_fields = ("key", "value", "range_end", "rangeEnd")
    return {
        name: b64encode(each.encode()).decode() if name in bytes_fields else encode_base64_fields(each)
        for name, each in value.items()
    }


def send_all_requests(cluster):
    """The response to each request. The port's errors also have an `error` field for clients of older etcd releases."""
    results = []
    for line in REQUESTS.strip().splitlines():
        path, _, message = line.partition(" ")
        response = post_json(cluster.addresses[0], path, **encode_base64_fields(json.loads(message)))
        if "message" in response:
            response.pop("error", None)
        results.append((line, re.sub(r'(_id|term)": "\d+"', r'\1": 0', json.dumps(response))))
    return results


@pytest.fixture(scope="module")
def etcd(tmp_path_factory):
    with real_etcd(tmp_path_factory.mktemp("etcd"), NODES) as etcd:
        yield etcd


@pytest.fixture
def live_addresses(cluster, etcd):
    """One running node of each cluster, because the comparison of etcdctl kills both leaders."""

    def find_address(addresses):
        return until(lambda: next(filter(reported_leader, addresses), None), "a node with a leader")

    return [find_address(each.addresses) for each in (cluster, etcd)]


@pytest.mark.first
def test_json_responses_match_etcd(cluster, etcd):
    for ours, theirs in zip(send_all_requests(cluster), send_all_requests(etcd), strict=True):
        assert ours == theirs


@pytest.mark.first
def test_etcdctl_output_matches_etcd(cluster, etcd, tmp_path):
    with ThreadPoolExecutor() as pool:
        ours, theirs = pool.map(partial(run_all_commands, installed_program("bin/etcdctl"), tmp_path), (cluster, etcd))
    explained_prefixes = set()
    for (command, output), (_, expected) in zip(ours, theirs, strict=True):
        reasons = {prefix for prefix in differences.COMMANDS if command.startswith(prefix)}
        assert reasons or output == expected, command
        if output != expected:
            explained_prefixes |= reasons
    assert explained_prefixes == set(differences.COMMANDS)


def test_invalid_unicode_gets_the_same_status_as_in_etcd(live_addresses):
    rng = random.Random(0)
    valid_parts = (b"a", "é😀".encode(), rb"\u00e9", rb"\ud83d\ude00", rb"\\", b"ud800")
    invalid_parts = (rb"\ud800", rb"\uDC00", b"\xff", b"\xc3", b"\xed\xa0\x80")
    requests = (
        ("kv/range", b'{"key": "YQ==", "%b": 1}'),
        ("kv/range", b'{"key": "YQ==", "unknown": "%b"}'),
        ("kv/range", b'{"key": "YQ==", "unknown": [{"%b": 1}]}'),
        ("kv/range", b'{"key": "YQ==", "sort_order": "%b"}'),
        ("kv/range", b'{"key": "YQ==", "limit": "%b"}'),
        ("kv/range", b'{"key": "YQ=="} {"%b": 1}'),
        ("kv/txn", b'{"success": [{"request_range": {"key": "YQ==", "%b": 1}}]}'),
        ("auth/role/get", b'{"role": "%b"}'),
    )
    for _ in range(200):
        path, template = rng.choice(requests)
        body = template % b"".join(rng.choices(valid_parts * 2 + invalid_parts, k=rng.randint(1, 3)))
        ours, theirs = (fetch(address, f"/v3/{path}", "POST", body) for address in live_addresses)
        assert ours[0] == theirs[0], body
        assert json.loads(ours[1]).get("code") == json.loads(theirs[1]).get("code"), body


def run_websocket_script(address):
    """Yield the responses to what Vitastor's clients send, and to the other kinds of messages."""
    with WebSocket(address) as watch, WebSocket(address, "/v3/lease/keepalive") as keep_alive:
        yield watch.status, watch.headers
        for watch_id in (1, 2):
            create = {"key": b"ws/%d/" % watch_id, "range_end": b"ws/%d0" % watch_id, "start_revision": 0}
            watch.send({"create_request": create | {"watch_id": watch_id, "progress_notify": True}})
            yield watch.receive()
        for value in (b"", bytes(100_000)):
            call(address, "KV/Put", {"key": b"ws/2/a", "value": value})
            yield watch.receive()
        for messages in (
            ["", {"progress_request": {}}],
            [Ping(b"a")],
            [BytesMessage(b'{"cancel_request": {"watch_id": 1}}\n')],
            [TextMessage('{"cancel_re', message_finished=False), TextMessage('quest": {"watch_id": 2}}')],
            [CloseConnection(1000)],
        ):
            for message in messages:
                watch.send(message)
            yield watch.receive()
        call(address, "Lease/LeaseGrant", {"ID": 4_711, "TTL": 600})
        keep_alive.send('{"ID": 4711}{"ID": "4712"}')
        keep_alive.send({"ID": 4_711})
        yield [keep_alive.receive() for _ in range(3)]


def test_websocket_responses_match_etcd(live_addresses):
    ours, theirs = (
        [re.sub(r"revision': '\d+", "", repr(response)) for response in run_websocket_script(address)]
        for address in live_addresses
    )
    assert ours == theirs


def generate_base64(rng):
    """Base64 in either alphabet, with or without padding and line breaks, and sometimes corrupted."""
    text = rng.choice((b64encode, urlsafe_b64encode))(rng.randbytes(rng.choice((1, 2, 3, 4, 58, 59, 200)))).decode()
    text = rng.choice((text, text.rstrip("=")))
    width, line_break = rng.choice((1, 64, 76)), rng.choice(("", "\n", "\r\n"))
    text = line_break.join(textwrap.wrap(text, width, break_on_hyphens=False)) + rng.choice(("", line_break))
    position = rng.randint(0, len(text))
    return text[:position] + rng.choice([*[""] * 10, *"=\n \t-+A!é"]) + text[position:]


@pytest.mark.parametrize("seed", series(1, long=10))
def test_base64_that_etcd_accepts_has_the_same_value(live_addresses, seed):
    rng = random.Random(seed)
    for text in [generate_base64(rng) for _ in range(60)]:
        steps = [{"request_put": {"key": "YjY0", "value": text}}, {"request_range": {"key": "YjY0"}}]
        responses = [post_json(address, "kv/txn", success=steps) for address in live_addresses]
        ours, theirs = (
            each.get("code") or each["responses"][1]["response_range"]["kvs"][0]["value"] for each in responses
        )
        if ours != theirs:
            # The port is more lenient about padding and mixed alphabets. It never drops another character.
            assert (theirs, type(ours)) == (3, str), text
            digits = re.sub(r"[\r\n]", "", text).rstrip("=")
            assert b64decode(ours) == b64decode(digits + "=" * (-len(digits) % 4), "-_", validate=True), text
