"""What shell scripts rely on in `get`, `put` and `watch`, against a real node."""

import json
import os
import random
import re
from functools import partial
from unittest.mock import Mock

import pytest
from typer.main import get_command

from danube_raft import MetadataStore
from danube_raft.errors import NoConnection
from danube_raft_cli.main import app
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.nodes.real_node import embedded_node, free_ports

TIMEOUT_S = 20


@pytest.fixture
def store(run_live, live_node):
    with MetadataStore(live_node.endpoint) as store:
        yield store


def test_text_round_trips_any_string(run_live, store):
    rng = random.Random(1)
    random_texts = ["".join(rng.choices('1e.{["\\ \n\té€', k=rng.randrange(1, 6))) for _ in range(8)]
    for text in ["db1.example", "77950e8", "12e4567", "null", '"a"', "", *random_texts]:
        assert run_live("put", "/text", text, "--text").code == 0
        assert store.get("/text").value == text
        assert run_live("get", "/text", "--text").out == text + "\n"
    assert run_live("cas", "/text", text, "1", "--text").code == 0
    assert store.get("/text").value == "1"


@pytest.mark.parametrize("value", ["1.10", '{"a": "b"}', "not\tJSON"])
def test_get_text_prints_other_values_as_stored(run_live, value):
    run_live("put", "/other", value, "--raw")
    assert run_live("get", "/other", "--text").out == value + "\n"


@pytest.mark.parametrize("command", ["put k 12e4567", "put k {a", "put k 1 --raw --text", "get k --text --prefix"])
def test_usage_errors_name_text_option(run_live, command):
    result = run_live(*command.split())
    assert (result.code, "--text" in result.err) == (2, True)


def test_watch_needs_only_permission_for_its_key(run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    keys = ClusterKeys(tmp_path / "cluster.key")
    monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", str(keys.write_admin(tmp_path / "admin.key")))
    with embedded_node(tmp_path / "data", cluster_key_file=str(keys.path)) as node:
        monkeypatch.setenv("DANUBE_RAFT_ENDPOINTS", node.endpoint)
        run("user", "add", "app", "--read", "/config/app")
        run("put", "/config/app", "7")
        for command in ("watch --initial --count 1", "watch --from-revision 1 --count 1", "history"):
            result = run(*command.split(), "/config/app", "--key-file", "app.key")
            assert (result.code, "/config/app" in result.out) == (0, True), (command, result)


def test_initial_is_followed_by_concurrent_change(run_live, store, monkeypatch):
    store.put("/initial/b", 1)
    store.put("/initial/a", 2)
    pages = MetadataStore.pages

    def write_then_list(*args, **kwargs):
        store.put("/initial/b", 3)
        return pages(*args, **kwargs)

    monkeypatch.setattr(MetadataStore, "pages", write_then_list)
    result = run_live("watch", "/initial/", "--prefix", "--initial", "--count", "3", "--wait", "20s")
    assert [line[-3:] for line in result.out.splitlines()] == ["b\t1", "a\t2", "b\t3"]


@pytest.mark.slow
@pytest.mark.parametrize("value_bytes", [1, 50_000], ids=["within the watch credit", "beyond it"])
def test_latest_skips_values_overwritten_during_command(store, spawn_cli, tmp_path, value_bytes):
    prefix, gate, rng = f"/latest{value_bytes}/", tmp_path / "gate", random.Random(value_bytes)
    os.mkfifo(gate)
    first = store.put(prefix, 0).revision
    command = f"echo $DANUBE_RAFT_EVENT_REVISION; test $DANUBE_RAFT_EVENT_REVISION != {first} || cat {gate}"
    process = spawn_cli("watch", prefix, "--prefix", "--latest", "--from-revision=1", "--count=4", "--exec", command)
    with gate.open("w"):
        revisions = {key: store.put(prefix + key, "x" * value_bytes).revision for key in rng.choices("abc", k=50)}
    out, _ = process.communicate(timeout=TIMEOUT_S)
    assert list(map(int, out.split())) == [first, *sorted(revisions.values())]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_text_from_stdin_keeps_nul_characters(run_live, store, monkeypatch, encoding):
    rng = random.Random(1)
    for text in ["a\0b\0", *("a" + "".join(rng.choices("\0bé", k=length)) for length in range(6))]:
        monkeypatch.setattr("danube_raft_cli.commands.kv.read_stdin", partial(text.encode, encoding))
        assert run_live("put", "/nul", "-", "--text").code == 0
        assert store.get("/nul").value == text


def test_failed_command_after_initial_names_usable_options(store, spawn_cli):
    revision = store.put("/failing", 1).revision
    process = spawn_cli("watch", "/failing", "--initial", "--exec", "exit 3")
    _, err = process.communicate(timeout=TIMEOUT_S)
    assert (process.returncode, f"--from-revision {revision} instead of --initial" in err) == (1, True)


def test_wait_expires_with_code_1(run_live):
    result = run_live("watch", "/absent", "--from-revision", "1", "--wait", "200ms")
    assert (result.code, result.out, "--wait" in result.err) == (1, "", True)


@pytest.mark.parametrize(
    ("option", "code", "text"), [("--timeout", 4, "NoConnection"), ("--wait", 1, "still retrying")]
)
def test_resume_without_node_fails_only_with_timeout(run, option, code, text):
    result = run("watch", "/k", "--from-revision", "1", option, "100ms", "--endpoints", f"127.0.0.1:{free_ports(1)[0]}")
    assert (result.code, text in result.err) == (code, True)


@pytest.mark.parametrize(("options", "code"), [("--wait 1m", 0), ("--wait 1m --timeout 5s", 4), ("", 4)])
def test_initial_uses_wait_for_a_late_node(run_live, store, monkeypatch, options, code):
    store.put("/late", 1)
    watch = MetadataStore.watch

    def fail_once(*_, **__):
        monkeypatch.setattr(MetadataStore, "watch", watch)
        raise NoConnection("no node is up")

    monkeypatch.delenv("DANUBE_RAFT_TIMEOUT", raising=False)
    monkeypatch.setattr(MetadataStore, "watch", fail_once)
    assert run_live("watch", "/late", "--initial", "--count", "1", *options.split()).code == code


@pytest.mark.slow
def test_wait_without_node_names_its_whole_time(run, monkeypatch):
    monkeypatch.delenv("DANUBE_RAFT_TIMEOUT", raising=False)
    monkeypatch.setattr(MetadataStore, "watch", Mock(side_effect=NoConnection("no node is up")))
    result = run("watch", "/k", "--wait", "1s", "--endpoints", f"127.0.0.1:{free_ports(1)[0]}")
    assert (result.code, "1000 ms of --wait" in result.err) == (4, True)


def test_idle_watch_exits_when_stdout_closes(store, spawn_cli):
    store.put("/job", "done")
    process = spawn_cli("watch", "/job", "--initial", "--keys-only", "-o", "json")
    assert "value" not in json.loads(process.stdout.readline())
    process.stdout.close()
    assert (process.wait(TIMEOUT_S), process.stderr.read()) == (0, "")


@pytest.mark.slow
def test_help_of_all_commands_has_no_python_notation(run):
    def check(command, *path):
        assert not re.findall(r"\{\[?[A-Z]|<[a-z][^>]*>|x[<>]=|\[\[", run(*path, "--help").out), path
        for name, subcommand in getattr(command, "commands", {}).items():
            check(subcommand, *path, name)

    check(get_command(app))
    for usage in ("cas [OPTIONS] KEY [EXPECTED] NEW", "ls [OPTIONS] [PATH]", "lock [OPTIONS] NAME [COMMAND]..."):
        assert run(usage.split()[0], "--help").out.startswith(f"Usage: danube-raft {usage}\n")
