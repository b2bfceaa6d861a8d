"""Log lines in text and JSON: one line per event, whatever it contains."""

import json
import logging
import re
import sys
import threading

import pytest

from danube_raft.config import Config
from danube_raft.node.system import logs

log = logging.getLogger("danube_raft.test")


def _fail():
    raise AssertionError("durable ≤ last")


@pytest.fixture(autouse=True)
def restore_logging(monkeypatch):
    root = logging.getLogger("danube_raft")
    original = root.handlers[:], root.propagate, root.level
    monkeypatch.setattr(sys, "excepthook", sys.__excepthook__)
    monkeypatch.setattr(threading, "excepthook", threading.__excepthook__)
    yield
    root.handlers[:], root.propagate, root.level = original


def test_text_log_line_has_time_level_process_and_message(capsys):
    logs.configure(Config(), "kv-server", 7)
    log.info("role=%s", "leader", extra={"fields": {"role": "leader"}})
    line = capsys.readouterr().err
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z INFO    kv-server role=leader\n", line)


def test_json_format_is_one_object_per_line(capsys):
    logs.configure(Config(log_format="json"), "kv-server", 7)
    fields = {"role": "leader", "level": "never over the line's own", "pids": {"a": 1}, "odd": b"x"}
    log.warning("role=%s\nsecond \u00fc line", "leader", extra={"fields": fields})
    line = capsys.readouterr().err
    assert line.count("\n") == 1
    record = json.loads(line)
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z", record.pop("time"))
    assert record == {
        "level": "warning", "process": "kv-server", "node_id": 7, "message": "role=leader\nsecond \u00fc line",
        "role": "leader", "pids": {"a": 1}, "odd": "b'x'",
    }  # fmt: skip


def test_traceback_is_part_of_its_json_line(capsys):
    """A crash caused by a bug is reported in a form that log collectors can parse."""
    logs.configure(Config(log_format="json"), "consensus", 7)
    with pytest.raises(AssertionError) as caught:
        _fail()
    sys.excepthook(caught.type, caught.value, caught.tb)
    line = capsys.readouterr().err
    assert line.count("\n") == 1
    record = json.loads(line)
    assert (record["level"], record["message"]) == ("critical", "terminated by AssertionError: durable ≤ last")
    assert "test_logs.py" in record["traceback"]


def test_log_level_applies_to_both_formats(capsys):
    for log_format in ("text", "json"):
        logs.configure(Config(log_level="warning", log_format=log_format), "kv-server")
        log.info("quiet")
        log.warning("loud")
        output = capsys.readouterr().err
        assert "quiet" not in output
        assert output.count("loud") == 1


def test_uncaught_exception_in_thread_is_logged(capsys):
    logs.configure(Config(log_format="json"), "supervisor")
    thread = threading.Thread(target=_fail, name="key-sender")
    thread.start()
    thread.join()
    record = json.loads(capsys.readouterr().err)
    assert record["message"] == "thread key-sender was terminated by AssertionError: durable ≤ last"
    assert "_fail" in record["traceback"]
