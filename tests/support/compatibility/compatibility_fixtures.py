"""The compatibility fixtures in `tests/data/RELEASE/`. `scripts/record` writes the fixture of the next release.

    node/               the data directory of a real node that was killed
    converted.tar.gz    from 0.4.0 on, a data directory that was converted from etcd's (`converted_fixture.py`)
    frames.txt          one frame of every peer message, client request and reply
    surface.json        every name, option, setting, route, metric and operation (`surface.py`)

Later versions must start on that data, decode those frames and offer that surface. A released fixture therefore never
changes, and `released.sha256` has the checksum of each of its files. A directory without checksums belongs to
an upcoming release.
"""

import argparse
import hashlib
import re
import shutil
import sys
import tempfile
from pathlib import Path

import zmq

from danube_raft.wire import client, peer
from danube_raft.wire.declarations import INTERNAL
from tests.support.compatibility.converted_fixture import record_converted_dir
from tests.support.compatibility.surface import format_surface, surface
from tests.support.compatibility.wire_samples import HEADER, PEER, REQUEST_ID, REQUESTS
from tests.support.nodes.real_node import RealNode, until

FIXTURES_DIR = Path(__file__).parents[2] / "data"
CHECKSUMS = "released.sha256"
"""In `sha256sum` format."""

VALUES = {f"/recorded/{number}": {"value": number} for number in range(20)}
"""The contents of every fixture's data directory."""
LEASED_KEY = "/recorded/19"
IDS = 7
"""The number of IDs allocated from the counter `recorded`."""

LEASE_MS = 1 << 40
REPLY_MS = 20_000
RECREATED_FILES = ("LOG*", "LOCK", "OPTIONS-*", "lock", "run")
"""Files that every start recreates. Some of them contain the machine's name."""


def fixture_dirs():
    directories = [path for path in FIXTURES_DIR.iterdir() if path.is_dir()]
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


def _next_release():
    """The directory of the release named on the command line. Exits unless that is an unreleased version."""
    parser = argparse.ArgumentParser(
        "scripts/record",
        description="Write the compatibility fixture of this version: its data directory, messages and public API.",
    )
    parser.add_argument("release", help="version number of the upcoming release, such as 0.6.0")
    release = parser.parse_args().release
    if not re.fullmatch(r"[0-9]+\.[0-9]+\.[0-9]+", release):
        parser.error(f"{release!r} is not a version number such as 0.6.0")
    if release in released_versions():
        parser.error(f"{release} is released, so its fixture must not change: specify the next release")
    return FIXTURES_DIR / str(release)


def main():
    """Write or replace the fixture of the next release."""
    directory = _next_release()
    frames = pack_samples()
    settings = {
        "snapshot_log_bytes": 2_000,
        "snapshot_backoff_max_ms": 10,
        "snapshot_tail_entries": 5,
        "ballast_bytes": 0,
    }
    with tempfile.TemporaryDirectory() as scratch:
        node = RealNode(Path(scratch) / "data", **settings)
        with node, node.store() as store:
            _fill(store)
            for op in REQUESTS:
                if client.operation_kind(op) != INTERNAL and op != "watch_credit":  # which has no reply
                    frames["reply", op] = _reply(node.endpoint, op, frames)
            node.kill_all()
        shutil.rmtree(directory, ignore_errors=True)
        shutil.copytree(node.data_dir, directory / "node", ignore=shutil.ignore_patterns(*RECREATED_FILES))
    record_converted_dir(directory, RECREATED_FILES)
    lines = [f"{kind} {name} {frame.hex()}\n" for (kind, name), frame in frames.items()]
    (directory / "frames.txt").write_text("".join(lines))
    (directory / "surface.json").write_text(format_surface(surface()))
    sys.stdout.write(f"recorded {directory}\n")


if __name__ == "__main__":
    main()
