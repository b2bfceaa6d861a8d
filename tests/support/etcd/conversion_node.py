"""One node under etcd's flags, up to the point where it would start its processes.

The steps on disk are real. A script replaces the protocol between the nodes, and small files stand in for etcd's data
and for the store. An image is a directory as `directory_recorder.py` represents it.
"""

import os
import secrets
import shutil
from dataclasses import replace
from pathlib import Path

from danube_raft.config import Config
from danube_raft.errors import ConfigInvalid
from danube_raft.etcd.swap import phase
from danube_raft.launch import start
from danube_raft.node.supervisor.systemd import Systemd
from danube_raft.storage.converted_dir import ConvertedDir
from danube_raft.storage.etcd_fence import SNAP_FENCE, TEXT_START, WAL_FENCE
from danube_raft.storage.files import DISK
from danube_raft.wire.entry import BootstrapRecord
from tests.support.storage.directory_recorder import read_image, write_image

OLD_ETCD_FILES = {"snap": {"db": b"old"}, "wal": {"0.wal": b"old log"}}
ETCD_FILES = {"snap": {"db": b"current"}, "wal": {"0.wal": b"current log"}}
OTHER_NODE_ID, REVISION = 7, 42
SOURCE, FOLLOWER, FAILING_SOURCE, STOPPED_FOLLOWER = "source", "follower", "failing source", "stopped follower"


def can_etcd_start(image):
    member = image.get("member", {})
    if isinstance(member, bytes) or Path(WAL_FENCE).name in member.get("wal", {}):
        return False
    return not has_snap_fence(member)


def has_snap_fence(member):
    snap = member.get("snap", {})
    return isinstance(snap.get(".touch"), dict) or snap.get("db", b"").startswith(TEXT_START)


class ConversionNode:
    """Starts a node on `path`, without real fsyncs."""

    def __init__(self, path, monkeypatch, wal_dir=""):
        self.path, self.member_dir = path, path / "member"
        self.on_agreement = lambda: None
        self._config = replace(
            Config(), data_dir=str(path), convert_etcd_data=True, health_listen="", etcd_wal_dir=wal_dir
        )
        self._role = None
        for name in ("fsync", "fdatasync"):
            monkeypatch.setattr(os, name, lambda _descriptor: None)
        monkeypatch.setattr(phase, "inspect_member_dir", lambda member_dir, _: (member_dir / "snap/db").read_bytes())
        monkeypatch.setattr(phase, "_join_converted_cluster", self._run_protocol)

    def load(self, image):
        shutil.rmtree(self.path, ignore_errors=True)
        write_image(self.path, image)

    def convert(self, role=SOURCE):
        self._role = role
        return start._prepare_member_dir(self._config, (), (), Systemd(embedded=True))

    def serve(self):
        """Start with `convert_etcd_data`, and return the data. A new member has none."""
        assert self.convert()
        with start.locked_data_dir(self._config, inheritable=False) as data_dir:
            assert start.ensure_cluster(self._config, data_dir, ())
            ConvertedDir(self.path, self._config.etcd_wal_dir).fence_store()
        return self.read_served_data()

    def read_served_data(self):
        """The data that a node without `convert_etcd_data` serves. A follower has none yet. None if it is rejected."""
        try:
            with start.locked_data_dir(self._config, inheritable=False) as data_dir:
                assert data_dir.read_identity().cluster_id
                assert data_dir.read_secret_key()
                image = read_image(data_dir.path)
                assert "log" not in image or data_dir.read_bootstrap_record()
        except ConfigInvalid:
            return None
        assert image.get("log") == image.get("snapshots")
        return image.get("log", {}).get("data", b"")

    def return_to_etcd(self):
        """The guide's commands."""
        (self.member_dir / WAL_FENCE).rmdir()
        shutil.rmtree(self.member_dir / SNAP_FENCE, ignore_errors=True)
        if (self.member_dir / "snap/db.etcd").exists():
            (self.member_dir / "snap/db.etcd").replace(self.member_dir / "snap/db")

    def read_etcd_files(self):
        return {name: read_image(self.member_dir / name) for name in ("snap", "wal")}

    def _run_protocol(self, _config, data_dir, database, _context):
        staging_dir = data_dir.staging_dir
        node_id = staging_dir.load_or_create_identity(secrets.randbelow).node_id
        is_source = self._role in (SOURCE, FAILING_SOURCE)
        staging_dir.discard_bootstrap_record()
        # A follower has a store from a plan that it has abandoned.
        shutil.rmtree(staging_dir.store_path, ignore_errors=True)
        with staging_dir._convert_errors("write the store"):
            DISK.make_directory(staging_dir.store_path)
            for name in ("log", "snapshots"):
                DISK.make_directory(staging_dir.store_path / name)
                DISK.write_atomically(staging_dir.store_path / name / "data", (0, database if is_source else b"stale"))
        if not (staging_dir.path / "cluster.key").exists():
            with staging_dir._convert_errors("write the key"):
                DISK.write_atomically(staging_dir.path / "cluster.key", (0, b"key for " + database))
        staging_dir.converted_revision = REVISION
        cluster_id = 1 + secrets.randbelow(1 << 50)
        staging_dir.save_bootstrap_record(BootstrapRecord(cluster_id, node_id if is_source else OTHER_NODE_ID, b"", 0))
        self.on_agreement()
        if self._role == FAILING_SOURCE:
            raise ConfigInvalid("a member has failed")
        if self._role == STOPPED_FOLLOWER:
            return False
        staging_dir.join_cluster(cluster_id)
        return True
