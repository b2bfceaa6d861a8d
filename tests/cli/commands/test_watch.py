"""`watch` prints and flushes one line per event. Also covers every way in which it exits."""

import json
import os
import select
import signal

import pytest

from danube_raft import errors
from danube_raft.wire import client as wire
from tests.support.client.fake_node import delete_event, put_event

TIMEOUT_S = 20


@pytest.fixture
def watch(spawn_cli, node):
    """Starts `watch` as a subprocess, and waits until its watch is open."""

    def call(*arguments):
        process = spawn_cli("watch", *arguments, "--endpoints", node.endpoint)
        node.until(lambda: node.requests_for("watch" if "--prefix" in arguments else "watch_key"), "the subscription")
        return process

    return call


def read_line(process):
    """Read the next line, which the process must flush while it is still running."""
    ready, _, _ = select.select([process.stdout], [], [], TIMEOUT_S)
    assert ready
    return os.read(process.stdout.fileno(), 65536).decode()


@pytest.mark.slow
def test_watch_flushes_each_event_and_exits_after_count(node, watch):
    process = watch("/a", "--prefix", "--count", "3")
    node.send_frame(wire.FRAME_EVENTS, (put_event("/a/1", b'{"x":1}', 2),), 2, False)
    assert read_line(process) == 'put\t2\t/a/1\t{"x":1}\n'
    node.send_frame(wire.FRAME_EVENTS, (delete_event("/a/1", 3), put_event("/ab", b"1", 3)), 3, False)
    out, err = process.communicate(timeout=TIMEOUT_S)
    assert (out, err, process.returncode) == ("delete\t3\t/a/1\nput\t3\t/ab\t1\n", "", 0)


@pytest.mark.slow
def test_json_output_is_one_object_per_line(node, watch):
    process = watch("/a", "--prefix", "--count", "1", "-o", "json", "--from-revision", "2")
    assert node.requests_for("watch")[0][wire.ARGS + 1] == 2
    node.send_frame(wire.FRAME_EVENTS, (put_event("/a/1", b'{"x":1}', 2),), 2, False)
    out, _ = process.communicate(timeout=TIMEOUT_S)
    event = json.loads(out)
    assert (event["event"], event["key"], event["value"], event["mod_revision"]) == (
        "put",
        "/a/1",
        {"x": 1},
        2,
    )


@pytest.mark.slow
def test_watch_runs_exec_command_for_each_change_until_it_fails(node, watch):
    """The error names the revision to resume from, so that no change is missed."""
    command = 'echo "$DANUBE_RAFT_EVENT $DANUBE_RAFT_EVENT_KEY $(cat)"; test $DANUBE_RAFT_EVENT_REVISION != 3'
    process = watch("/a", "--prefix", "--latest", "--exec", command)
    assert node.requests_for("watch")[0][-1] is True
    events = (put_event("/a/$(false)", b"1", 2), put_event("/a/2", b"2", 3), put_event("/a/3", b"3", 4))
    node.send_frame(wire.FRAME_EVENTS, events, 4, False)
    out, err = process.communicate(timeout=TIMEOUT_S)
    first, second = out.splitlines()
    assert first.startswith('put /a/$(false) {"event":"put","key":"/a/$(false)","value":1,')
    assert second.startswith("put /a/2 ")
    assert "--from-revision 3" in err
    assert process.returncode == 1


@pytest.mark.slow
def test_watch_without_prefix_matches_only_the_exact_key(node, watch):
    process = watch("/a", "--count", "1")
    node.send_frame(wire.FRAME_EVENTS, (put_event("/ab", b"1", 2), put_event("/a", b"2", 2)), 2, False)
    out, _ = process.communicate(timeout=TIMEOUT_S)
    assert out == "put\t2\t/a\t2\n"


@pytest.mark.slow
def test_ctrl_c_exits_with_code_0(node, watch):
    process = watch("/a")
    node.send_frame(wire.FRAME_EVENTS, (put_event("/a", b"2", 2),), 2, False)
    read_line(process)
    process.send_signal(signal.SIGINT)
    out, err = process.communicate(timeout=TIMEOUT_S)
    assert (out, err, process.returncode) == ("", "", 0)


@pytest.mark.slow
def test_compacted_revision_exits_with_error(node, watch):
    process = watch("/a", "--from-revision", "1")
    node.fail_stream(errors.Compacted("events up to revision 30 are compacted", 30))
    _, err = process.communicate(timeout=TIMEOUT_S)
    assert (err, process.returncode) == ("error: Compacted: events up to revision 30 are compacted\n", 1)


@pytest.mark.slow
def test_simple_and_table_output_escape_control_characters(node, watch):
    for output_format, expected in (("simple", "put\t2\t/a\\n\tx\\ty\n"), ("table", None)):
        process = watch("/a", "--prefix", "--count", "1", "-o", output_format)
        node.send_frame(wire.FRAME_EVENTS, (put_event("/a\n", b"x\ty", 2),), 2, False)
        out, _ = process.communicate(timeout=TIMEOUT_S)
        if expected is not None:
            assert out == expected
        else:
            header, row = out.splitlines()
            assert header.split() == ["EVENT", "REVISION", "KEY", "VALUE"]
            assert row.split() == ["put", "2", "/a\\n", "x\\ty"]
            assert header.index("VALUE") == row.index("x")
        node.requests.clear()


@pytest.mark.slow
def test_key_with_trailing_slash_prints_prefix_hint(watch):
    assert "use --prefix" in watch("/topics/").stderr.readline()
