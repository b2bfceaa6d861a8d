"""Help, version, options on both sides of a command, exit codes, and errors that take one line."""

import os
import re
import resource
import select
import signal
import subprocess
import sys

import pytest
from typer.main import get_command

from danube_raft import __version__, errors
from danube_raft.config import Config
from danube_raft_cli.main import app
from danube_raft_cli.options import SETTING_FLAGS
from danube_raft_cli.tasks import COMMANDS_BY_TASK
from tests.support.client.fake_node import DROP, FakeNode
from tests.support.nodes.real_node import run_command

COMMANDS = [
    "get", "ls", "put", "delete", "cas", "next-id", "txn", "watch", "lock", "elect", "lease", "import", "export",
    "members", "digest", "bench", "node", "cluster", "snapshot",
]  # fmt: skip
UNREACHABLE_OPTIONS = ("--endpoints", "127.0.0.1:1", "--timeout", "300ms")


def run_process(*arguments, **settings):
    """Run `danube-raft` in a subprocess."""
    command = [sys.executable, "-m", "danube_raft_cli", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=30, check=False, **settings)


def children_cpu_seconds():
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


@pytest.mark.slow
def test_help_lists_every_command_within_half_a_cpu_second():
    """On a slow machine, the limit grows with the CPU time that importing typer takes."""
    cpu_times, typer_cpu_times = [], []
    for _ in range(3):
        cpu_before_s = children_cpu_seconds()
        result = run_process("--help")
        cpu_after_s = children_cpu_seconds()
        assert run_command(sys.executable, "-c", "import typer").returncode == 0
        cpu_times.append(cpu_after_s - cpu_before_s)
        typer_cpu_times.append(children_cpu_seconds() - cpu_after_s)
        assert result.returncode == 0
        assert all(f"  {command}" in result.stdout for command in COMMANDS)
    assert min(cpu_times) < max(0.5, 4 * max(typer_cpu_times)), (cpu_times, typer_cpu_times)


def test_help_does_not_load_slow_to_import_modules():
    code = (
        "import sys, danube_raft_cli.main; print([m for m in ('zmq', 'socket', 'logging', 'rocksdict', 'pydantic', "
        "'rich') if m in sys.modules])"
    )
    assert run_command(sys.executable, "-c", code).stdout.strip() == "[]"


@pytest.mark.parametrize(
    "command",
    [[command] for command in COMMANDS]
    + [
        ["node", "start"],
        ["node", "status"],
        ["node", "verify"],
        ["node", "recover"],
        ["snapshot", "status"],
        ["snapshot", "save"],
        ["members", "add"],
        ["key", "new"],
        ["key", "show"],
    ],
)
def test_every_command_accepts_short_and_long_help_flag(run, command):
    for flag in ("-h", "--help"):
        result = run(*command, flag)
        assert (result.code, result.err) == (0, "")
        assert "Usage: " in result.out


@pytest.mark.parametrize(
    "group",
    [
        (),
        ("node",),
        ("cluster",),
        ("snapshot",),
        ("members",),
        ("key",),
        ("lease",),
        ("user",),
        ("role",),
        ("auth",),
    ],
)
def test_command_summaries_in_help_are_not_truncated(run, group):
    """A longer first sentence is cut where the list of commands shows it."""
    command_list = run(*group, "--help").out.split("Commands:\n" if group else "Run nodes:\n")[1]
    assert "..." not in command_list


def test_help_groups_every_command_once_with_node_first(run):
    sections = re.findall(r"^(\w.*):\n((?:  \w.*\n)+)", run("--help").out, re.MULTILINE)
    names_by_task = {task: tuple(line.split()[0] for line in lines.splitlines()) for task, lines in sections}
    assert names_by_task == COMMANDS_BY_TASK
    names = [name for task_names in names_by_task.values() for name in task_names]
    assert names[0] == "node"
    assert sorted(names) == sorted(get_command(app).commands)


def test_node_start_help_shows_the_defaults_of_the_settings(run):
    options = " ".join(run("node", "start", "--help").out.split("Options:")[1].split())
    defaults = {name: getattr(Config(), name) for name in SETTING_FLAGS if getattr(Config(), name)}
    assert {"data_dir", "raft_listen", "log_level"} <= defaults.keys()
    for name, default in defaults.items():
        assert re.search(rf"--{name.replace('_', '-')} [A-Za-z:|]+ [^[]*\[default: (.*?)]", options)[1] == default


def test_example_in_node_start_help_is_valid(run, started_configs):
    help_text = run("node", "start", "--help").out.replace("\\\n", "")
    assert run(*re.search(r"^ +danube-raft (node start .*)", help_text, re.MULTILINE)[1].split()).code == 7
    (config,) = started_configs
    assert (len(config.seed_nodes), config.seed_nodes[0]) == (3, config.raft_address)


@pytest.mark.slow
def test_shell_completion_suggests_subcommand():
    completion_env = {"_DANUBE_RAFT_COMPLETE": "complete_bash", "COMP_WORDS": "danube-raft lease g", "COMP_CWORD": "2"}
    result = run_process(env={**os.environ, **completion_env})
    assert (result.stdout, result.returncode) == ("grant\n", 0)


def test_version_option_is_not_read_from_the_environment(run, monkeypatch):
    monkeypatch.setenv("DANUBE_RAFT_VERSION", "1")
    assert run("--version").out == f"danube-raft {__version__}\n"
    assert "danube-raft" not in run("get", "/k", *UNREACHABLE_OPTIONS).out


@pytest.mark.parametrize(("arguments", "command"), [((), "get"), (("node",), "start"), (("-o", "json"), "get")])
def test_missing_command_prints_help_and_exits_2(run, arguments, command):
    result = run(*arguments)
    assert (result.code, result.out) == (2, "")
    assert "error:" not in result.err
    lines = result.err.splitlines()
    assert lines[0].startswith("Usage: danube-raft")
    assert any(line.startswith(f"  {command} ") for line in lines)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("nonsense",), "error: No such command 'nonsense'; see danube-raft --help\n"),
        (("get",), "error: Missing argument 'KEY'; see danube-raft get --help\n"),
        (
            ("put", "/k", "{a:", "1}"),
            (
                "error: Got unexpected extra argument(s) (1}) (put a value that contains spaces in single quotes); see "
                "danube-raft put --help\n"
            ),
        ),
        (
            ("bench", "foo"),
            (
                "error: Invalid value for 'MODE': 'foo' is not one of 'put', 'get', 'watch'; see danube-raft bench "
                "--help\n"
            ),
        ),
    ],
)
def test_usage_errors_point_to_help(run, arguments, message):
    assert run(*arguments) == (2, "", message)


def test_unquoted_json_error_suggests_single_quotes(run):
    assert "put it in single quotes so that the shell keeps the double quotes" in run("put", "/k", "{a:1}").err


def test_option_after_subcommand_overrides_same_global_option(run_fake, monkeypatch):
    run_fake("put", "/k", "1")
    assert run_fake("--output", "json", "get", "/k").json["value"] == 1
    assert run_fake("get", "/k", "--output", "json").json["value"] == 1
    assert run_fake("--output", "json", "get", "/k", "-o", "simple").out == "1\n"
    monkeypatch.setenv("DANUBE_RAFT_OUTPUT", "json")
    assert run_fake("get", "/k").json["value"] == 1
    assert run_fake("--output", "simple", "get", "/k").out == "1\n"


def test_command_options_are_read_from_environment(run_fake, monkeypatch):
    run_fake("put", "/k", "1")
    monkeypatch.setenv("DANUBE_RAFT_GET_KEYS_ONLY", "1")
    assert run_fake("get", "/k").out == "/k\n"


@pytest.mark.parametrize(
    "arguments",
    [
        ("nonsense",),
        ("get",),
        ("get", "/k", "--nonsense"),
        ("get", "/k", "--output", "xml"),
        ("get", "/k", "--timeout", "soon"),
        ("get", "/k", "--consistency", "sometimes"),
        ("get", "/k", "--consistency", "250"),
        ("get", "/k", "--revision", "0"),
        ("get", "/k", "--raw", "--prefix"),
        ("get", "/k", "--endpoints", "nowhere"),
        ("get", ""),
        ("put", "/k", "1", "--ttl", "-3s"),
        ("watch", "/k", "--count", "0"),
        ("bench", "nothing"),
        ("bench", "put", "--endpoints", "nowhere"),
        ("node", "status", "--endpoints", ","),
        ("bench", "put", "--clients", "10", "--total", "5"),
        ("node", "start", "--log-level", "loud"),
        ("node", "start", "--client-listen", "here"),
        ("node", "start", "--config", "/does/not/exist.yaml"),
    ],
)
def test_usage_error_prints_one_line_and_exits_2(run, arguments):
    result = run(*arguments)
    assert (result.code, result.out) == (2, "")
    assert result.err.startswith("error: ")
    assert result.err.count("\n") == 1


@pytest.mark.slow
def test_no_connection_exits_with_code_4(run):
    for command in (["get", "/k"], ["put", "/k", "1"], ["watch", "/k"], ["bench", "put"], ["node", "status"]):
        result = run(*command, *UNREACHABLE_OPTIONS)
        assert result.code == 4, command
        assert result.err.count("\n") <= 1
    assert run("get", "/k", *UNREACHABLE_OPTIONS).err.endswith(
        "; to use other nodes, set --endpoints or DANUBE_RAFT_ENDPOINTS\n"
    )


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (errors.NoLeader("nobody leads"), 4),
        (errors.NoSpace("full"), 1),
        (errors.Compacted("gone", 5), 1),
        (errors.Corrupt("the odd replica"), 11),
        (errors.PermissionDenied("not you"), 1),
        (errors.InvalidArgument("not so"), 2),
    ],
)
def test_node_errors_map_to_exit_codes(run_fake, node, error, code):
    node.script += [error] * 999
    # Only NoLeader is retried until the timeout.
    result = run_fake("get", "/k", "--timeout", "1s" if isinstance(error, errors.NoLeader) else "30s")
    assert (result.code, result.out) == (code, "")
    remedy = ". Without a quorum, pass --consistency stale; the result may then lack acknowledged writes"
    assert result.err == f"error: {type(error).__name__}: {error.message}{remedy if code == 4 else ''}\n"


def test_write_without_response_exits_with_code_5(run_fake, node):
    node.script += [DROP] * 9
    result = run_fake("put", "/k", "1", "--timeout", "1s")
    assert result.code == 5
    assert result.err.startswith("error: Uncertain: ")


def test_multiline_error_is_printed_on_one_line(run_fake, node):
    node.script.append(errors.NoSpace("full\nreally\nfull"))
    assert run_fake("put", "/k", "1").err == "error: NoSpace: full really full\n"


def test_status_has_one_entry_per_endpoint_even_if_down(run, node):
    result = run("node", "status", "-o", "json", "--endpoints", f"{node.endpoint},127.0.0.1:1", "--timeout", "1s")
    live_entry, dead_entry = result.json
    assert result.code == 0
    assert (live_entry["endpoint"], live_entry["node_id"], live_entry["role"]) == (node.endpoint, 3, "leader")
    assert set(dead_entry) == {"endpoint", "error"}
    assert run("node", "status", "-o", "json", "--endpoints", node.endpoint).json == [live_entry]


@pytest.mark.parametrize("output_format", ["table", "simple"])
@pytest.mark.slow
def test_status_prints_responsive_nodes_before_unresponsive_node_times_out(node, output_format, spawn_cli):
    """An operator who investigates a dead node must not wait for its timeout to see the other nodes."""
    with FakeNode() as silent_node:
        silent_node.script += [DROP] * 999
        endpoints = f"{silent_node.endpoint},{node.endpoint}"
        process = spawn_cli("node", "status", "-o", output_format, "--endpoints", endpoints, "--timeout", "1h")
        output = b""
        while node.endpoint.encode() not in output:
            readable, _, _ = select.select([process.stdout], [], [], 20)
            assert readable, output
            output += os.read(process.stdout.fileno(), 65536)
        assert silent_node.endpoint.encode() not in output
        assert process.poll() is None


def test_status_timeout_defaults_to_one_second(run):
    (dead_entry,) = run("node", "status", "-o", "json", "--endpoints", "127.0.0.1:1").json
    assert "no response" in dead_entry["error"]
    assert "within 1000 ms" in dead_entry["error"]
    (dead_entry,) = run("--timeout", "300ms", "node", "status", "-o", "json", "--endpoints", "127.0.0.1:1").json
    assert "within 300 ms" in dead_entry["error"]


def test_status_defaults_to_table_output(run, node):
    header, row = run("node", "status", "--endpoints", node.endpoint).out.splitlines()
    assert header.split()[:3] == ["ENDPOINT", "NODE", "ID"]
    assert row.split()[:3] == [node.endpoint, "3", "leader"]
    table = run("node", "status", "--endpoints", f"{node.endpoint},127.0.0.1:1", "--timeout", "1s").out
    assert re.match(r"127.0.0.1:1 +no response \(NoConnection: ", table.splitlines()[2])


def test_node_start_merges_file_environment_and_flags(run, tmp_path, monkeypatch, started_configs):
    file = tmp_path / "node.yaml"
    file.write_text("data_dir: from-file\nclient_listen: 127.0.0.1:1111\nlog_level: debug\n")
    monkeypatch.setenv("DANUBE_RAFT_CLIENT_LISTEN", "127.0.0.1:2222")
    monkeypatch.setenv("DANUBE_RAFT_LOG_LEVEL", "warning")
    assert run("node", "start", "--config", str(file), "--log-level", "error").code == 7
    (config,) = started_configs
    assert (config.data_dir, config.client_listen, config.log_level) == (
        "from-file",
        "127.0.0.1:2222",
        "error",
    )


@pytest.mark.slow
def test_expect_data_option_fails_start_if_data_directory_is_missing(tmp_path):
    result = run_process("node", "start", "--expect-data", "--data-dir", str(tmp_path / "volume"))
    assert (result.returncode, result.stderr.count("\n")) == (2, 1)
    assert "expect_data is set" in result.stderr
    assert list(tmp_path.iterdir()) == []


def test_seed_nodes_flag_replaces_environment_list(run, monkeypatch, started_configs):
    monkeypatch.setenv("DANUBE_RAFT_SEED_NODES", "c:1,d:1")
    run("node", "start")
    run("node", "start", "--seed-nodes", "a:1,b:2")
    assert [config.seed_nodes for config in started_configs] == [("c:1", "d:1"), ("a:1", "b:2")]
    result = run("node", "start", "--seed-nodes", "a:1,a:1")
    assert (result.code, len(result.err.strip().splitlines())) == (2, 1)
    assert "seed_nodes lists 'a:1' more than once" in result.err


@pytest.mark.slow
def test_pipe_closed_by_reader_exits_with_code_0(node, spawn_cli):
    for number in range(3):
        node.records[f"/t/{number}"] = (f"/t/{number}", b"1" * 100_000, 1, 1, 1, 0, 0)
    for arguments in (["get", "/t/", "--prefix"], ["get", "/t/1", "--raw"], ["get", "/t/1", "-o", "json"]):
        process = spawn_cli(*arguments, "--endpoints", node.endpoint)
        assert process.stdout.read(1)
        process.stdout.close()
        assert (process.stderr.read(), process.wait(30)) == ("", 0)


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [["--help"], ["--version"], ["node", "--help"]])
def test_help_written_to_closed_pipe_exits_with_code_0(arguments):
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb") as out:
        command = [sys.executable, "-m", "danube_raft_cli", *arguments]
        result = subprocess.run(command, stdout=out, stderr=subprocess.PIPE, timeout=30, check=False)
    assert (result.stderr, result.returncode) == (b"", 0)


@pytest.mark.slow
def test_closed_or_full_stdout_prints_one_line_error(node):
    node.records["/k"] = ("/k", b"1", 1, 1, 1, 0, 0)
    command = f"{sys.executable} -m danube_raft_cli get /k --endpoints {node.endpoint}"
    for redirection, message in ((">&-", "standard output is closed"), (">/dev/full", "No space left on device")):
        result = run_command("bash", "-c", f"{command} {redirection}")
        assert (result.returncode, result.stderr.count("\n")) == (1, 1)
        assert message in result.stderr
    assert run_command("bash", "-c", f"{command} >&- 2>&-").returncode == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "op"), [(["get", "/k"], "get"), (["put", "/k", "1"], "put"), (["node", "status"], "status")]
)
def test_ctrl_c_interrupts_pending_request_with_code_130(node, arguments, op, spawn_cli):
    node.script += [DROP] * 999
    process = spawn_cli(*arguments, "--endpoints", node.endpoint, "--timeout", "1h")
    node.until(lambda: node.requests_for(op), op)
    process.send_signal(signal.SIGINT)
    assert (process.communicate(timeout=30), process.returncode) == (("", ""), 130)
