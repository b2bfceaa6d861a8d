"""Runs h2spec, the HTTP/2 and HPACK conformance suite, against the etcd port of a real node."""

import subprocess
from xml.etree import ElementTree as ET

import pytest

from tests.support.etcd.real_etcd_versions import installed_program

pytestmark = pytest.mark.process

CASE_COUNT = 146
TIMEOUT_S = 5
"""How long h2spec waits for a frame. Only a failing case waits that long."""
KNOWN_FAILURES = {
    # The port also serves HTTP/1.1. It treats anything but the HTTP/2 preface as an HTTP/1.1 request, and responds with
    # status 400 before it closes the connection. h2spec cannot parse that response as a frame.
    ("http2/3.5", "Sends invalid connection preface"),
    # The server advertises a table size of 0 only as an optimization, and deliberately serves clients that keep a table
    # (see `danube_raft/etcd/grpc/headers.py`). It enforces HPACK's default limit of 4,096 bytes instead.
    ("hpack/6.3", "Sends a dynamic table size update larger than the value of SETTINGS_HEADER_TABLE_SIZE"),
}


def test_port_passes_h2spec(address, tmp_path):
    host, port = address.split(":")
    report = tmp_path / "report.xml"
    # The flow-control cases need a path whose response has a body.
    options = ["--host", host, "--port", port, "--path", "/version", "--timeout", str(TIMEOUT_S), "--strict"]
    result = subprocess.run(
        [installed_program("bin/h2spec"), *options, "--junit-report", report],
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert report.exists(), result.stdout + result.stderr
    cases = list(ET.parse(report).iter("testcase"))
    # A case that failed or was skipped has a child element.
    failed_or_skipped_cases = {(case.get("package"), case.get("classname")) for case in cases if len(case)}
    assert failed_or_skipped_cases <= KNOWN_FAILURES, result.stdout.rpartition("Failures:")[2]
    assert len(cases) == CASE_COUNT
