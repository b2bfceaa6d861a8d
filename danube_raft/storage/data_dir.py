"""The data directory of a node: its format, identity, key, promise and boot epoch.

    lock            locked with flock(2) while the node runs; its text describes the holder
    format.json     layout of the directory as a whole
    boot_epoch.json number of the current start; it only grows
    identity.json   node id, cluster id, and the earlier node ids of this directory
    node.key        the node's own secret key, which belongs to its node id
    founding.json   the cluster that this node promised to found with the others, if it was started with seeds
    log/            the RocksDB of the log (`log_store.py`)
    mark            what the log was known to hold (`durable_mark.py`); created before the identity
    auth            whether authentication is enabled (`auth_marker.py`)
    snapshots/      snapshots of the state (`snapshots.py`)
    recovered/      `node recover` is not finished (`recovered_dir.py`); no node starts on the directory
    set-aside/      files that the node does not use any more (`set_aside.py`)

A damaged file raises Corrupt. So does a missing file if the other files prove that it existed. Then, or if the log has
lost something, the directory gets a new node id (`renew`): under the old one the node could vote twice, and the cluster
would discard its new batches as duplicates. No id is ever used again after that.

`held_dir.py` locks the directory, and reads and writes the small files. This module does not read `log/`.
"""

from __future__ import annotations

import base64
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from danube_raft.errors import ConfigInvalid, Corrupt, DiskFailed
from danube_raft.storage import auth_marker, durable_mark
from danube_raft.storage.durable_mark import Mark, MarkFile
from danube_raft.storage.entry_format import newer_format
from danube_raft.storage.files import DISK, make_private
from danube_raft.storage.held_dir import HeldDir
from danube_raft.storage.ownership import is_shared
from danube_raft.storage.set_aside import NAME as SET_ASIDE
from danube_raft.storage.set_aside import UNFINISHED, set_aside
from danube_raft.wire.credentials import KEY_BYTES, public
from danube_raft.wire.entry import Configuration, Founding, pack_configuration

FORMAT = 3
"""Formats 1 and 2 were never released: their members have no keys."""
NODE_ID_LIMIT = 1 << 53
"""Node ids are above 0 and below this limit, so that JSON in any language can hold them."""

FOUNDING_MAX_BYTES = 8192
"""Maximum size of the packed configuration in a promise: seven members with the longest names that are allowed."""
REPLACES_MAX = 16
RENEWALS_MAX = 2
"""A disk that costs the node more ids than this within `RENEWALS_MS` is bad."""
RENEWALS_MS = 3_600_000
RECOVERED, RECOVERED_UNFINISHED = "recovered", "recovered.tmp"
"""Subdirectories that exist while `danube-raft node recover` is at work."""
SNAPSHOTS_DIR = "snapshots"
"""Subdirectory for snapshots: those that the kv-server writes, and those that arrive from peers."""
_STATE = frozenset(
    name + ending
    for name in (
        "identity.json",
        "boot_epoch.json",
        "node.key",
        "founding.json",
        "log",
        durable_mark.NAME,
        auth_marker.NAME,
        SNAPSHOTS_DIR,
    )
    for ending in ("", ".tmp")
)
"""What a node remembers. Without it the directory is a fresh one."""
_OWN = _STATE | {
    "lock", "format.json", "format.json.tmp", "ballast", "run", "lost+found", RECOVERED, RECOVERED_UNFINISHED, SET_ASIDE, UNFINISHED,
}  # fmt: skip
"""All that a directory has if nobody but a node uses it."""
_FIRST = frozenset(
    ("format.json", "identity.json", "boot_epoch.json", durable_mark.NAME, RECOVERED, RECOVERED_UNFINISHED)
)
"""A node creates one of these before it creates anything but the lock. So without them, a directory `log` is not its own."""
_FORMAT_WAY_OUT = (
    "put the file back from a copy, or move everything out of the directory and start the node again: it joins its "
    "cluster as a new member"
)


class SavedIdentity(NamedTuple):
    """Node id and cluster id. `cluster_id` is 0 until the node belongs to a cluster."""

    node_id: int
    cluster_id: int = 0
    replaces: tuple[int, ...] = ()
    """Earlier ids of this data directory, the newest first."""
    renewed_at: tuple[int, ...] = ()
    """When the directory got its last ids (wall clock, ms), the newest first."""
    key: str = ""
    """The public key of the node."""


class DataDir(HeldDir):
    """One data directory. Call `acquire` before anything but the paths."""

    def __init__(self, path: str | Path) -> None:
        super().__init__(path)
        self.log_path = self.path / "log"

    def expect_data(self) -> None:
        """Raise ConfigInvalid if no node has run on the directory. Creates nothing, and needs no lock."""
        with self._disk("open it"):
            used = any((self.path / name).exists() for name in ("identity.json", "log"))
        if not used:
            raise ConfigInvalid(
                f"data_dir = {str(self.path)!r} is empty, but expect_data is set: mount the volume with the node's data, then "
                "start the node again. If the data is lost, start the node once without expect_data"
            )

    def acquire(
        self, raft_address: str = "", client_address: str = "", *, wait_ms: int = 0, inheritable: bool = False
    ) -> None:
        """Lock the directory and check its format; create it if it does not exist.

        If the directory is locked but the process named in the lock is dead, its children are about to end. `acquire`
        waits for them, at most `wait_ms`.

        Raises DataDirInUse, ConfigInvalid, DiskFailed, NewerFormat or Corrupt.
        """
        assert self._lock is None, "the data directory is held already"
        with self._disk("create or open it"):
            descriptor = self._open_lock()
        with self._locked(descriptor, wait_ms):
            os.set_inheritable(descriptor, inheritable)
            self._addresses = raft_address, client_address
            self._check_format()
            self._describe_holder(0)

    def identity(self) -> SavedIdentity | None:
        """Read the identity of the node; None in a fresh directory. Raises Corrupt."""
        fields = self._read("identity.json")
        if fields is None:
            epoch = self._read("boot_epoch.json")
            if self.log_path.exists() or (epoch is not None and epoch["boot_epoch"] != 0):
                raise self._damaged("identity.json", "is missing, but the node was started before")
            return None
        replaces, renewed_at = tuple(fields["replaces"]), tuple(fields["renewed_at"])
        return SavedIdentity(fields["node_id"], fields["cluster_id"], replaces, renewed_at, fields["key"])

    def load_or_create_identity(self, random_below: Callable[[int], int]) -> SavedIdentity:
        """Read the identity of the node. In a fresh directory, create one with a random node id.

        `random_below(n)` returns an unpredictable integer from 0 to n-1, such as `secrets.randbelow`.
        """
        found = self.identity()
        if found is None:
            found = SavedIdentity(1 + random_below(NODE_ID_LIMIT - 1), key=self._new_key(random_below))
            # Create epoch and mark before the identity. So if one is missing beside an identity, it was lost.
            self._write("boot_epoch.json", {"boot_epoch": 0})
            self._mark().create(durable_mark.slots_of(Mark()))
            self._save(found)
        else:
            self._describe_holder(found.node_id)
        return found

    def secret_key(self) -> bytes:
        """Read the secret key of the node. Needs an identity. Raises Corrupt."""
        fields, identity = self._read("node.key"), self.identity()
        assert identity is not None, "the key of a node is made with its identity"
        secret = b"" if fields is None else bytes.fromhex(fields["secret"])
        if not secret or public(secret) != identity.key:
            raise self._damaged("node.key", "is missing, or does not belong to this node")
        return secret

    def _new_key(self, random_below: Callable[[int], int]) -> str:
        """Write a new secret key, and return its public half for the identity, which is written afterwards."""
        secret = random_below(1 << 8 * KEY_BYTES).to_bytes(KEY_BYTES)
        self._write("node.key", {"secret": secret.hex()})
        return public(secret)

    def last_identity(self) -> SavedIdentity | None:
        """The node and cluster that this directory belongs to, by its identity or else by its durable mark.

        None if neither proves it, or if the node belongs to no cluster yet. Raises DiskFailed or NewerFormat.
        """
        with suppress(Corrupt):
            found = self.identity()
            if found is not None:
                return found if found.cluster_id else None
        mark = self._mark().known()
        return SavedIdentity(mark.node_id, mark.cluster_id) if mark is not None and mark.cluster_id else None

    def renew(
        self,
        old: SavedIdentity,
        configuration: Configuration,
        random_below: Callable[[int], int],
        wall_ms: int,
    ) -> SavedIdentity:
        """Give the directory a new node id, since its disk has lost promises of node `old`; durable on return.

        `configuration` is the newest one that is known. It becomes the founding promise. So consensus knows the other
        members without a log, and never begins a log of its own. Raises DiskFailed if the disk has cost the node too
        many ids.
        """
        recent = tuple(at for at in old.renewed_at if abs(wall_ms - at) < RENEWALS_MS)
        if len(recent) >= RENEWALS_MAX:
            raise DiskFailed(
                f"the disk of {self.path} has lost data of this node {len(recent) + 1} times within an hour, so it is bad. "
                "Start the node with an empty data directory on another disk"
            )
        found = SavedIdentity(
            1 + random_below(NODE_ID_LIMIT - 1),
            old.cluster_id,
            (old.node_id, *old.replaces)[:REPLACES_MAX],
            renewed_at=(wall_ms, *recent),
            key=self._new_key(random_below),
        )
        packed = pack_configuration(Configuration(configuration.members))
        learner = False
        with suppress(Corrupt):
            before = self.founding()
            learner = before is not None and before.learner
        # The new id first: under the old one, this promise would make the node begin an empty log.
        self._save(found, promised=True)
        self._write_founding(Founding(old.cluster_id, old.node_id, packed, wall_ms, learner))
        # By a mark of an earlier id the log-writer knows that the new one has promised nothing yet. If a crash prevents
        # this, the next start finds no mark of an earlier id, and the directory gets one more id.
        mark = self._mark().known()
        if mark is None or mark.node_id not in found.replaces:
            self._mark().create(durable_mark.slots_of(Mark(node_id=old.node_id, cluster_id=old.cluster_id)))
        try:
            self.boot_epoch()
        except Corrupt:
            self._write("boot_epoch.json", {"boot_epoch": 0})
        return found

    def set_aside(self) -> None:
        """Set aside all that nodes remember here: the directory is a fresh one then. Durable on return."""
        with self._disk("read it"):
            names = {file.name for file in self.path.iterdir()} & _STATE
        # As long as one of the last three is there, `identity` does not take the directory for a fresh one.
        last = [name for name in ("identity.json", "boot_epoch.json", "log") if name in names]
        set_aside(self.path, [*sorted(names.difference(last)), *last])

    def join_cluster(self, cluster_id: int) -> SavedIdentity:
        """Make the node a member of `cluster_id`; durable on return. A node never changes its cluster."""
        found = self.identity()
        assert found is not None, "a node has an identity before it joins a cluster"
        assert cluster_id > 0
        assert found.cluster_id in (0, cluster_id), "a node never changes its cluster"
        promise = self.founding()
        assert promise is None or promise.cluster_id == cluster_id, (
            "a node joins only the cluster that it promised to join"
        )
        joined = found._replace(cluster_id=cluster_id)
        if joined != found:
            self._save(joined, promised=promise is not None)
        return joined

    def founding(self) -> Founding | None:
        """Read the promise that this node gave when its cluster was formed; None if it gave none. Raises Corrupt."""
        fields = self._read("founding.json")
        if fields is None:
            # A node without this file assumes that it founded its cluster alone. Before it has learnt of the other
            # members, it could elect itself.
            if (self._read("identity.json") or {}).get("promised"):
                raise self._damaged(
                    "founding.json", "is missing, but this node founded its cluster with others"
                )
            return None
        configuration = base64.b64decode(fields["configuration"])
        return Founding(
            fields["cluster_id"], fields["initialiser"], configuration, fields["wall_ms"], fields["learner"]
        )

    def promise(self, founding: Founding) -> None:
        """Save the promise `founding` in place of any earlier one; durable on return.

        Only a node that belongs to no cluster yet may promise.
        """
        found = self.identity()
        assert found is not None, "a node has an identity before it promises"
        assert found.cluster_id == 0, "a node that belongs to a cluster gives no promise"
        self._write_founding(founding)

    def _write_founding(self, founding: Founding) -> None:
        assert len(founding.configuration) <= FOUNDING_MAX_BYTES
        text = base64.b64encode(founding.configuration).decode()
        self._write("founding.json", {**founding._asdict(), "configuration": text})

    def boot_epoch(self) -> int:
        """Read how often the node was started. Needs an identity. Raises Corrupt."""
        fields = self._read("boot_epoch.json")
        if fields is None:
            raise self._damaged("boot_epoch.json", "is missing")
        return int(fields["boot_epoch"])

    def next_boot_epoch(self) -> int:
        """Count this start and return its number, greater than any before; durable on return. Needs an identity."""
        assert self.identity() is not None, "a node has an identity before it counts its starts"
        epoch = self.boot_epoch() + 1
        self._write("boot_epoch.json", {"boot_epoch": epoch})
        return epoch

    def _mark(self) -> MarkFile:
        return MarkFile(self.path / durable_mark.NAME)

    def _save(self, identity: SavedIdentity, promised: bool = False) -> None:
        self._write("identity.json", {**identity._asdict(), "promised": promised})
        self._describe_holder(identity.node_id)

    def _check_format(self) -> None:
        if any((self.path / name).exists() for name in (RECOVERED, RECOVERED_UNFINISHED)):
            raise Corrupt(f"`danube-raft node recover` was interrupted in {self.path}: run it again")
        try:
            fields = self._read("format.json")
        except Corrupt as error:
            raise Corrupt(f"{error.message}; {_FORMAT_WAY_OUT}") from None
        if fields is None:
            old = [
                name for name in ("identity.json", "boot_epoch.json", "log") if (self.path / name).exists()
            ]
            if old:
                raise self._damaged("format.json", f"is missing, but {old[0]} exists; {_FORMAT_WAY_OUT}")
            self._write("format.json", {"format": FORMAT})
            return
        version = fields["format"]
        if version < FORMAT:
            raise ConfigInvalid(
                f"data directory {self.path} is of a version before the first release, which this one cannot read; choose "
                "an empty directory"
            )
        if version > FORMAT:
            raise newer_format(f"data directory {self.path}", version, FORMAT)

    def _open_lock(self) -> int:
        """Open the lock file. Creates the directory if there is none.

        Only the owner may use the directory, unless it has other files, too, or belongs to the system: a node that is
        started on `/srv` by mistake must not lock others out. What the node creates there is private in any case.
        """
        DISK.make_directory(self.path)
        names = {file.name for file in self.path.iterdir()}
        foreign = (
            sorted(names & {"log", "run", "ballast", SNAPSHOTS_DIR, SET_ASIDE}) if not names & _FIRST else []
        )
        if foreign:
            raise ConfigInvalid(
                f"data_dir = {str(self.path)!r} has {foreign[0]!r}, but is not the directory of a node: choose one for this node alone"
            )
        if names <= _OWN and not is_shared(self.path):
            make_private(self.path)
        for name in names & {"log", SNAPSHOTS_DIR, SET_ASIDE}:
            make_private(self.path / name)
        return os.open(self.path / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
