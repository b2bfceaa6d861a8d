"""The compatibility fixtures in `tests/data/RELEASE/`. `scripts/record` writes the fixture of the next release.

    node/               the data directory of a real node that was killed
    converted.tar.gz    from 0.4.0 on, a data directory that was converted from etcd's (`converted_fixture.py`)
    formats.json        from 0.6.0 on, the file formats and the feature level of those two directories
    frames.txt          one frame of every peer message, client request and reply
    surface.json        every name, option, setting, route, metric and operation (`surface.py`)

Later versions must start on the data of every release. Only the releases from which a rolling upgrade works keep their
frames and surface, which later versions must decode and offer. A released file therefore never changes, and
`released.sha256` has its checksum. A directory without checksums belongs to an upcoming release.

No two runs of a node produce the same bytes. `scripts/record` therefore keeps a reply until its shape changes, and the
stored data until a format or the feature level changes. It replaces both when it freezes a release.
"""

import argparse
import hashlib
import json
import re
import shutil
import sys
import tempfile
from pathlib import Path

import pytest
import zmq

from danube_raft.etcd.files import supplement
from danube_raft.kv import snapshot
from danube_raft.kv.limits import FEATURE_LEVEL
from danube_raft.storage import data_dir, durable_mark, entry_format, log_store, snapshot_file
from danube_raft.wire import client, peer
from danube_raft.wire.declarations import INTERNAL
from danube_raft.wire.operations import OPERATIONS
from tests.support.compatibility.converted_fixture import ARCHIVE, record_converted_dir
from tests.support.compatibility.surface import format_surface, surface
from tests.support.compatibility.wire_samples import HEADER, PEER, REQUEST_ID, REQUESTS
from tests.support.nodes.real_node import RealNode, until

FIXTURES_DIR = Path(__file__).parents[2] / "data"
CHECKSUMS = "released.sha256"
"""In `sha256sum` format."""
FORMATS = "formats.json"

VALUES = {f"/recorded/{number}": {"value": number} for number in range(20)}
"""The contents of every fixture's data directory."""
LEASED_KEY = "/recorded/19"
IDS = 7
"""The number of IDs allocated from the counter `recorded`."""

LEASE_MS = 1 << 40
REPLY_MS = 20_000
RECREATED_FILES = ("LOG*", "LOCK", "OPTIONS-*", "lock", "run")
"""Files that every start recreates. Some of them contain the machine's name."""
VARYING_FIELDS = ("counters", "request_errors", "slowest")
"""Fields of reports whose keys or items depend on what has happened on the node."""


def fixture_dirs(data=FIXTURES_DIR):
    directories = [path for path in data.iterdir() if path.is_dir()]
    return sorted(directories, key=lambda path: [int(number) for number in path.name.split(".")])


CURRENT_FIXTURE = fixture_dirs()[-1]
"""The newest fixture has the messages of the current version."""


def checksums(data=FIXTURES_DIR):
    """The checksum of each file of a release, by its path below `tests/data/`."""
    lines = [line.split(maxsplit=1) for line in (data / CHECKSUMS).read_text().splitlines()]
    return {path: checksum for checksum, path in lines}


def released_versions(data=FIXTURES_DIR):
    """The releases whose fixtures are frozen."""
    return sorted({path.partition("/")[0] for path in checksums(data)})


def interface_dirs():
    """The fixtures that have frames and a surface, oldest first."""
    return [directory for directory in fixture_dirs() if (directory / "surface.json").exists()]


def find_modified_fixtures(data=FIXTURES_DIR):
    """One message for each file of a released fixture that was added, changed or removed."""
    expected = checksums(data)
    files = [path for release in released_versions(data) for path in (data / release).rglob("*") if path.is_file()]
    actual = {str(path.relative_to(data)): hashlib.sha256(path.read_bytes()).hexdigest() for path in files}
    return [
        f"tests/data/{path} {'was added' if path not in expected else 'has changed' if path in actual else 'is gone'}, "
        f"but {path.partition('/')[0]} is released: undo that, and record a new format with `scripts/record` and the "
        "number of the next release"
        for path in sorted(expected.keys() | actual.keys())
        if expected.get(path) != actual.get(path)
    ]


def pack_samples():
    """The messages of `wire_samples.py` as this version packs them, by kind (peer, request or reply) and name."""
    frames = {("peer", type(message).__name__): peer.pack(HEADER, message) for message in PEER}
    for op, (arguments, _) in REQUESTS.items():
        frames["request", op] = client.pack_request(op, REQUEST_ID, *arguments)
    return frames


def read_frames(fixture_dir):
    lines = [line.split() for line in (fixture_dir / "frames.txt").read_text().splitlines()]
    return {(kind, name): bytes.fromhex(frame) for kind, name, frame in lines}


def current_formats():
    """The numbers that determine what a node stores."""
    return {
        "feature level": FEATURE_LEVEL,
        "data directory": data_dir.FORMAT,
        "durable mark": durable_mark.FORMAT,
        "log": log_store.FORMAT,
        "entry": entry_format.FORMAT,
        "snapshot file": snapshot_file.FORMAT,
        "snapshot": snapshot.FORMAT,
        "supplement of etcd's file": supplement.FORMAT_VERSION,
    }


def recorded_formats(data=FIXTURES_DIR):
    """`current_formats` at the time when the newest stored data was recorded, or None if no fixture states them."""
    paths = [directory / FORMATS for directory in fixture_dirs(data) if (directory / FORMATS).exists()]
    return json.loads(paths[-1].read_text()) if paths else None


def reply_shape(frame):
    """What is the same in every recording of a reply: its status, its arrays and types, and its field names."""
    return [(reply[client.REPLY_STATUS], _shape(reply)) for reply in client.unpack_replies(frame)]


def _shape(value):
    if isinstance(value, dict):
        return _field_paths(value)
    return [_shape(item) for item in value] if isinstance(value, tuple) else type(value)


def _field_paths(value):
    """The nested field names of a report. The lengths of its lists and the types of its values vary with timing."""
    if isinstance(value, tuple):
        return {path for item in value for path in _field_paths(item)}
    if not isinstance(value, dict):
        return set()
    nested_fields = [(name, item) for name, item in value.items() if name not in VARYING_FIELDS]
    return {(name,) for name in value} | {(name, *path) for name, item in nested_fields for path in _field_paths(item)}


def _reply(endpoint, op, frames):
    """A node's reply to the recorded request."""
    with zmq.Context() as context, context.socket(zmq.DEALER) as dealer:
        dealer.linger = 0
        dealer.rcvtimeo = REPLY_MS
        dealer.connect(f"tcp://{endpoint}")
        for request_op in ("watch", op) if op in ("watch_progress", "watch_cancel") else (op,):
            dealer.send_multipart([b"", frames["request", request_op]])
            _, reply = dealer.recv_multipart()
        return reply


def _fill(store):
    for key, value in VALUES.items():
        store.put(key, "replaced below")
        store.put(key, value)
    until(lambda: store.status()["purged_index"], "a snapshot, and the log before it to be purged")
    store.put_with_ttl(LEASED_KEY, VALUES[LEASED_KEY], LEASE_MS)
    store.put("/recorded/deleted", 0)
    store.delete("/recorded/deleted")
    store.allocate_monotonic_id("recorded", IDS)


def _record_replies(requests, node_dir):
    """Send the requests to a real node in `node_dir`, kill it, and return its replies."""
    settings = {
        "snapshot_log_bytes": 2_000,
        "snapshot_backoff_max_ms": 10,
        "snapshot_tail_entries": 5,
        "ballast_bytes": 0,
    }
    # watch_credit has no reply.
    ops = [op for op in REQUESTS if OPERATIONS[op].kind != INTERNAL and op != "watch_credit"]
    # The sample names a node that does not exist, so the reply is a timeout.
    report_request = client.pack_request("member_report", REQUEST_ID, *REQUESTS["member_report"][0], timeout_ms=100)
    requests = requests | {("request", "member_report"): report_request}
    with RealNode(node_dir, **settings) as node, node.store() as store:
        _fill(store)
        replies = {("reply", op): _reply(node.endpoint, op, requests) for op in ops}
        node.kill_all()
    return replies


def _write_if_changed(path, text):
    if not path.exists() or path.read_text() != text:
        path.write_text(text)
        sys.stdout.write(f"recorded {path}\n")


def _record_stored_data(directory, node_dir):
    # This step comes first, because it fails without etcd.
    record_converted_dir(directory, RECREATED_FILES)
    shutil.rmtree(directory / "node", ignore_errors=True)
    shutil.copytree(node_dir, directory / "node", ignore=shutil.ignore_patterns(*RECREATED_FILES))
    sys.stdout.write(f"recorded {directory / 'node'} and {directory / ARCHIVE}\n")
    _write_if_changed(directory / FORMATS, json.dumps(current_formats(), indent=2) + "\n")


def _append_checksums(directory):
    paths = sorted(path for path in directory.rglob("*") if path.is_file())
    with (directory.parent / CHECKSUMS).open("a") as file:
        for path in paths:
            file.write(f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.relative_to(directory.parent)}\n")
    sys.stdout.write(f"froze {directory}\n")


def record(directory, *, freeze=False):
    """Update what is outdated in the fixture. With `freeze`, record all of it again and mark it as released."""
    newest_frames = read_frames(fixture_dirs(directory.parent)[-1])
    frames, surface_text = pack_samples(), format_surface(surface())
    with tempfile.TemporaryDirectory() as scratch:
        node_dir = Path(scratch) / "data"
        for key, reply in _record_replies(frames, node_dir).items():
            is_current = not freeze and key in newest_frames and reply_shape(newest_frames[key]) == reply_shape(reply)
            frames[key] = newest_frames[key] if is_current else reply
        directory.mkdir(exist_ok=True)
        lines = [f"{kind} {name} {frame.hex()}\n" for (kind, name), frame in frames.items()]
        _write_if_changed(directory / "frames.txt", "".join(lines))
        _write_if_changed(directory / "surface.json", surface_text)
        if freeze or recorded_formats(directory.parent) != current_formats():
            _record_stored_data(directory, node_dir)
    if freeze:
        _append_checksums(directory)


def main(arguments=None, data=FIXTURES_DIR):
    """Record the fixture of the release that the command line names. Exits unless that is an unreleased version."""
    parser = argparse.ArgumentParser(
        "scripts/record",
        description="Update the compatibility fixture of this version: its messages and public API, and its stored "
        "data if a file format or the feature level has changed.",
    )
    parser.add_argument("release", help="version number of the upcoming release, such as 0.13.0")
    parser.add_argument("--freeze", action="store_true", help=f"record everything, and add it to {CHECKSUMS}")
    options = parser.parse_args(arguments)
    if not re.fullmatch(r"[0-9]+\.[0-9]+\.[0-9]+", options.release):
        parser.error(f"{options.release!r} is not a version number such as 0.13.0")
    if options.release in released_versions(data):
        parser.error(f"{options.release} is released, so its fixture must not change: specify the next release")
    try:
        record(data / options.release, freeze=options.freeze)
    except pytest.skip.Exception as missing_tool:
        sys.exit(f"error: cannot record the stored data: {missing_tool}")


if __name__ == "__main__":
    main()
