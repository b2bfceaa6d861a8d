"""Simulates the conversion of an etcd cluster on the network of `bootstrap_world.py`, and checks its invariants.

The protocol and the data directories are real, and a node can crash at every fsync. etcd is a model: its database file
holds the member's report, and a majority of members whose directory is not fenced can acknowledge a write. The numbers
in the assertions are those of the invariants in `danube_raft/etcd/swap/__init__.py`.
"""

import os
import shutil
from dataclasses import replace

from danube_raft.config import Config
from danube_raft.errors import Corrupt, OutOfMemory
from danube_raft.etcd.files.hashes import DatabaseHashes
from danube_raft.etcd.files.member_dir import EtcdLogPosition, MemberDirReport
from danube_raft.etcd.files.membership import StoredMember
from danube_raft.etcd.swap.handler import ConversionBootstrap
from danube_raft.etcd.swap.offer import Offer
from danube_raft.node.boot import Identity, reply_to_prepare_init
from danube_raft.node.handler import FromPeer
from danube_raft.storage.converted_dir import ConvertedDir
from danube_raft.storage.etcd_fence import DATABASE, KEPT_DATABASE, SNAP_FENCE, WAL_FENCE, has_fence
from danube_raft.wire import peer
from danube_raft.wire.entry import unpack_configuration
from tests.support.stepped.bootstrap_world import STARTUP_MS, BootstrapWorld, CrashError, Host

ETCD_CLUSTER_ID, ETCD_TERM = 99, 2


class ModelHasher:
    """Finishes after a random time. The hash of every range is the host's `content`."""

    def __init__(self, host, revision_ranges):
        self.packed_hashes, self.error = b"", None
        self._host, self._ranges = host, revision_ranges
        self._done_at = host.world.now + host.world.random.randrange(200)

    def poll(self):
        if self._host.world.now < self._done_at:
            return
        if self._host.content is None:
            self.error = Corrupt("a page is unreadable")
        else:
            self.packed_hashes = DatabaseHashes(dict.fromkeys(self._ranges, self._host.content), *[b""] * 4).pack()

    def close(self):
        pass


class ModelConverter:
    """Finishes or fails after a random time."""

    def __init__(self, host, task):
        self.progress, self.revision, self.error = "reading", 0, None
        self._host, self._task = host, task
        self._done_at = host.world.now + host.world.random.randrange(400)

    def poll(self):
        world = self._host.world
        if world.now < self._done_at or self.revision or self.error:
            return
        if world.random.random() < world.converter_failure_rate:
            self.error = OutOfMemory("the converter ran out of memory")
        else:
            self.revision = self._host.read_report().revision
            world.conversions[self._task.cluster_id] = self._task, self.revision

    def close(self):
        pass


class ConversionHost(Host):
    """A member of etcd. Its node takes the steps of `phase.py`, which cannot run here because it blocks."""

    def __init__(self, world, address, member_id, path):
        self.world, self.address, self.member_id, self.path = world, address, member_id, path
        self.config = replace(Config(), raft_listen=address, client_listen=f"{address}1", seed_nodes=world.addresses)
        self.node = self._handler = self.directory = self.identity = self.bootstrap_record = self.error = None
        self.up = self.initialised = False
        self.boots = self._event_count = 0
        self.should_crash_at = lambda _change: False
        self.false_reservations = []
        self.etcd_database = b""
        self.content = b"intact"
        """Stands for the keys in the database; None if they cannot be read."""
        self.member_dir = path / "member"
        (self.member_dir / "snap").mkdir(parents=True)
        (self.member_dir / "wal").mkdir()

    @property
    def data_dir(self):
        return self.directory.staging_dir

    @property
    def is_fenced(self):
        return has_fence(self.member_dir)

    def read_report(self):
        is_kept = (self.member_dir / KEPT_DATABASE).exists()
        return MemberDirReport.unpack((self.member_dir / (KEPT_DATABASE if is_kept else DATABASE)).read_bytes())

    def write_report(self, report):
        self.etcd_database = report.pack()
        (self.member_dir / DATABASE).write_bytes(self.etcd_database)

    def restore(self, snapshot_hash):
        self.return_to_etcd()
        report, start = self.read_report(), EtcdLogPosition(1, 1)
        members = tuple(member._replace(name="") for member in report.members)
        self.write_report(
            MemberDirReport(
                ETCD_CLUSTER_ID, self.member_id, 1, members, (), 1, 1, 1, start, start, 1, 1, 1, snapshot_hash,
                compaction_revision=0,
            )
        )  # fmt: skip

    def start(self):
        assert not self.up
        self.up, self.error, self.directory = True, None, ConvertedDir(self.path)
        self.boots += 1
        self._run_until_crash(self._start)

    def crash(self):
        super().crash()
        if self.directory is not None:
            self.directory.release()
        assert self.read_report().pack() == self.etcd_database, "6: etcd's files have changed"

    def stop(self):
        """SIGTERM."""
        if self.node is not None:
            self._run_until_crash(self.directory.roll_back)
        self.crash()

    def return_to_etcd(self):
        assert not self.up
        if self.is_fenced:
            (self.member_dir / WAL_FENCE).rmdir()
            shutil.rmtree(self.member_dir / SNAP_FENCE, ignore_errors=True)
            if (self.member_dir / KEPT_DATABASE).exists():
                (self.member_dir / KEPT_DATABASE).replace(self.member_dir / DATABASE)
        self.identity, self.initialised = None, False

    def handle_event(self, deliver):
        self.world.active_host = self
        super().handle_event(deliver)

    def on_fsync(self):
        if self.identity is None and self.data_dir.is_locked and self.data_dir.has_joined():
            self.identity, self.bootstrap_record = self.data_dir.read_identity(), self.data_dir.read_bootstrap_record()
            self.world.check_join(self)
        assert self.world.conversions or not self.is_fenced, "6: etcd is fenced before any conversion has succeeded"
        self._reach_crash_point("fsync")

    # ---------------------------------------------------------------- internals

    def _run_until_crash(self, step):
        self.world.active_host = self
        try:
            step()
        except CrashError:
            self.crash()

    def _start(self):
        directory, world = self.directory, self.world
        if not directory.needs_conversion():
            self._await_first_entry()
            return
        directory.acquire_for_conversion(0)
        if not directory.open_staging_dir():
            self._install()
            return
        self.data_dir.load_or_create_identity(world.random.randrange)
        self.node = ConversionBootstrap(
            self.config,
            self.data_dir,
            Offer(self.read_report().pack(), 1, 1 << 40, 1 << 40, True),
            lambda revision_ranges: ModelHasher(self, revision_ranges),
            lambda task: ModelConverter(self, task),
            world.random.randrange,
            lambda: world.now,
        )
        self._handler = self.node
        self.handle_event(lambda node: node.start(world.now))

    def _serve(self):
        self.error = self._handler.error
        if self.error is None:
            self._run_until_crash(self._install)
        else:
            self._run_until_crash(self.directory.roll_back)
            self.crash()

    def _install(self):
        self.directory.install()
        self.directory.release()
        self._await_first_entry()

    def _await_first_entry(self):
        boot = self.boots

        def receive_first_entry():
            if self.up and boot == self.boots:
                is_source = self.bootstrap_record.initialiser == self.identity.node_id
                if is_source or any(host.initialised for host in self.world.list_serving_hosts()):
                    self.initialised = True
                else:
                    self._await_first_entry()

        self.world.schedule(self.world.now + STARTUP_MS, receive_first_entry)

    def _reply_as_member(self, item):
        identity = Identity(self.identity.node_id, self.identity.cluster_id, self.boots)
        if isinstance(item.message, peer.GetNodeInfo):
            task, _ = self.world.conversions[identity.cluster_id]
            reply = peer.NodeInfo(
                identity.node_id, identity.cluster_id, self.address, self.config.client_address, (), self.initialised,
                self.world.find_leader_id(identity.cluster_id), item.message.nonce,
                *((task.configuration, 1) if self.initialised else ()),
            )  # fmt: skip
        else:
            reply = reply_to_prepare_init(identity, self.bootstrap_record, item.header, item.message)
        receiver, reply_edge = item.envelope
        header = peer.Header(identity.cluster_id, identity.node_id, item.header.sender, 0, identity.boot_epoch)
        self.world.transmit(self.address, receiver.decode(), reply_edge.decode(), FromPeer((), header, reply))


class ConversionWorld(BootstrapWorld):
    """A cluster of etcd that was stopped cleanly. A context manager, which crashes all nodes at its end."""

    def __init__(self, seed, directory, monkeypatch, size=3):
        super().__init__(seed, size)
        self.hosts = [
            ConversionHost(self, address, number, directory / str(number))
            for number, address in enumerate(self.addresses, 1)
        ]
        self._by_address = {host.address: host for host in self.hosts}
        self.active_host = None
        self.converter_failure_rate = 0.0
        self.conversions = {}
        """The task and the revision of every converter that has succeeded, by cluster ID."""
        self.cluster_id = 0
        """The completed cluster, until the operator returns all members to etcd."""
        self.acknowledged_revision = 1
        self.run_etcd(self.hosts)
        monkeypatch.setattr(os, "fsync", lambda _descriptor: self.active_host.on_fsync())
        monkeypatch.setattr(os, "fdatasync", lambda _descriptor: None)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for host in self.hosts:
            host.crash()

    def run_etcd(self, hosts, is_killed=False):
        """Start etcd on these hosts, write a key if it has a quorum, and stop it. Returns whether it had a quorum.

        If it is killed, the write is in the WALs only.
        """
        hosts = [host for host in hosts if not host.up and not host.is_fenced]
        if 2 * len(hosts) <= len(self.hosts):
            return False
        assert not self.cluster_id, "4: etcd has a quorum beside the converted cluster"
        self.acknowledged_revision += 1
        # Revisions serve as indexes too.
        index = self.acknowledged_revision - is_killed
        members = tuple(StoredMember(host.member_id, "m", (f"http://{host.address}",)) for host in self.hosts)
        for host in hosts:
            host.write_report(
                MemberDirReport(
                    ETCD_CLUSTER_ID, host.member_id, ETCD_TERM, members, (), index, index, ETCD_TERM,
                    EtcdLogPosition(self.acknowledged_revision, ETCD_TERM), EtcdLogPosition(1, 1), index, 1, index, b"",
                    compaction_revision=0,
                )
            )  # fmt: skip
        return True

    def return_to_etcd(self):
        for host in self.hosts:
            host.crash()
            host.return_to_etcd()
        self.cluster_id = 0

    def start_stopped_hosts(self):
        for host in self.hosts:
            if not host.up:
                host.start()

    def list_serving_hosts(self):
        return [host for host in self.hosts if host.up and host.node is None and host.identity is not None]

    def find_leader_id(self, cluster_id):
        hosts = [host for host in self.list_serving_hosts() if host.identity.cluster_id == cluster_id]
        node_ids = [host.identity.node_id for host in hosts if host.initialised]
        return node_ids[0] if 2 * len(node_ids) > len(self.hosts) else 0

    def have_all_joined(self):
        return len(self.list_serving_hosts()) == len(self.hosts)

    def check_join(self, host):
        cluster_id = host.identity.cluster_id
        assert host.is_fenced, "4: a node has joined without its fence"
        if not self.cluster_id:
            assert host.bootstrap_record.initialiser == host.identity.node_id, "1: the cluster was not completed"
            task, revision = self.conversions[cluster_id]
            assert task.node_id == host.identity.node_id, "1: the data is not the initialiser's"
            members = self.hosts
            if snapshot_hash := host.read_report().initial_data_sha256:
                members = [each for each in members if each.read_report().initial_data_sha256 == snapshot_hash]
                members = [each for each in members if each.is_fenced]
                assert 2 * len(members) > len(self.hosts), "2, 4: no fenced majority has restored this snapshot"
            else:
                assert revision == self.acknowledged_revision, "2, 3: an acknowledged write is lost"
            contents = {other.content for other in self.hosts}
            assert len(contents) <= 1, "7: the databases differ"
            assert all(other.is_fenced for other in members), "4: a member is not fenced"
            assert len(unpack_configuration(task.configuration).voters) == len(self.hosts), "5: a voter is missing"
            self.cluster_id = cluster_id
        assert cluster_id == self.cluster_id, "1: a second cluster was completed"
