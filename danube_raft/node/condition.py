"""The condition of a node: what it can do now, and why not.

`FAULTS` has one row for each kind of fault, and every fault takes the same path:

    detector --set_fault--> Condition of its process --local.Faults--> kv-server (admission), supervisor (probes)
                                                     --status_fields--> `status` --from_status--> clients of the node

The clients include the etcd port and `doctor`.

To add a kind of fault, add a row, and call `set_fault` from a detector. If the fault prevents voting, its detector also
calls `Core.become_passive`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Flag, auto
from typing import Any, Final

from danube_raft.config import MIB
from danube_raft.errors import NoLeader, NoSpace, Rejected
from danube_raft.kv.record import MEMORY_BYTES_PER_LEASE
from danube_raft.node.readiness import Reason
from danube_raft.wire import client, local

LEASE_REMEDY = "find unused leases with `danube-raft lease list` and revoke them"


class Ability(Flag):
    """Something that a healthy node does."""

    VOTE = auto()
    """Take part in elections and quorums."""
    PERSIST = auto()
    """Make log entries durable."""
    WRITE = auto()
    """Accept writes."""
    GROW = auto()
    """Accept writes that need more space."""
    READ = auto()
    """Serve current reads and watches. Without it, a node acts as if it had no leader, so that its clients move."""


@dataclass(frozen=True, eq=False)
class Fault:
    """One kind of fault."""

    code: str
    """The name of the fault in the metrics, and of its field in `status`."""
    prevents: Ability
    finding: str
    remedy: str
    """Like `finding`, a template for `str.format`, which the details of the active fault fill."""
    details: Callable[[Mapping[str, Any]], tuple[object, ...]] = lambda _: ()
    """Reads the details from a status."""
    error: Callable[[str], Rejected] = NoLeader
    """Builds the error for a rejected request from the text of the reason."""
    explains: tuple[str, ...] = ()
    """The codes of faults that are not reported together with this one."""
    is_masked: bool = False
    """Whether this node keeps its clients and stays ready, because other nodes make up for the fault or cause it."""

    def describe(self, *details: object) -> Reason:
        return Reason(self.finding.format(*details), self.remedy.format(*details))

    @property
    def strands_clients(self) -> bool:
        """Whether the node serves no current reads, or accepts writes that it cannot persist."""
        if self.is_masked:
            return False
        accepts_unpersisted_writes = Ability.PERSIST in self.prevents and Ability.WRITE not in self.prevents
        return Ability.READ in self.prevents or accepts_unpersisted_writes


def is_mostly_leases(lease_count: int, store_memory_bytes: int) -> bool:
    """Whether leases take most of a store's memory. A key takes more than a lease, so some then have no keys."""
    return 2 * MEMORY_BYTES_PER_LEASE * lease_count > store_memory_bytes > 0


def choose_memory_remedy(lease_count: int, store_memory_bytes: int) -> str:
    """Return the advice for a store that fills the memory."""
    if is_mostly_leases(lease_count, store_memory_bytes):
        return f"most of the store is leases: {LEASE_REMEDY}, or give that node more memory"
    return "delete keys, or give that node more memory"


def _read_memory_details(status: Mapping[str, Any]) -> tuple[int, float, str]:
    remedy = choose_memory_remedy(status.get("leases", 0), status.get("state_memory_bytes", 0))
    return status.get("memory_node_id", 0), status.get("memory_capacity_bytes", 0) / MIB, remedy


FAULTS: Final = (
    OTHER_CLUSTER := Fault(
        "other_cluster",
        Ability(0),
        "{}",
        "check seed_nodes, which must list the nodes of one cluster only",
        details=lambda status: (status["other_cluster"],),
    ),
    BLOCKED_BY_OTHER_CLUSTER := Fault(
        "blocked_by_other_cluster",
        Ability.WRITE | Ability.GROW | Ability.READ,
        "this restored cluster rejects requests, because the seed node {} runs another cluster",
        'stop one of the two clusters; see "Two restored clusters" in docs/operate/recover.md',
        details=lambda status: (status["blocked_by_other_cluster"],),
        explains=("other_cluster",),
    ),
    REPLACED_CLUSTER := Fault(
        "replaced_cluster",
        Ability(0),
        "the seed node {} still runs the cluster that a recovery has replaced, which accepts writes",
        'stop the nodes of that cluster, and see "Nodes of the old cluster" in docs/operate/recover.md',
        details=lambda status: (status["replaced_cluster"],),
        is_masked=True,
    ),
    LOST_FILE := Fault(
        "lost_file",
        Ability.VOTE | Ability.PERSIST | Ability.WRITE | Ability.GROW,
        "files of the data directory were removed or replaced (such as {}), so the node rejects all writes, and its "
        "memory may hold the last copy of the data",
        "before you stop it, run `danube-raft snapshot save FILE --consistency stale` or `etcdctl snapshot save FILE`, "
        'and see "Files were removed" in docs/operate/troubleshoot.md',
        details=lambda status: (status["lost_file"],),
        error=lambda text: NoSpace(text, client.LOST_FILE),
        explains=("read_only", "low_space"),
    ),
    FULL_DISK := Fault(
        "read_only",
        Ability.VOTE | Ability.PERSIST | Ability.WRITE | Ability.GROW,
        "no space: the disk is full, and the node rejects all writes",
        "free disk space, and the node resumes accepting writes automatically",
        error=lambda _: NoSpace(
            "this node rejects writes because its disk is full: free disk space, or try another node"
        ),
        explains=("low_space",),
    ),
    LOW_SPACE := Fault(
        "low_space",
        Ability.GROW,
        "no space: the disk of the data directory has {} MiB free, too little for writes that need space",
        "free disk space",
        details=lambda status: ((status.get("disk_free_bytes") or 0) // MIB,),
        error=lambda _: NoSpace("the disk is nearly full: delete keys or free disk space"),
    ),
    BLOCKED_BY_DISK := Fault(
        "blocked_by_disk",
        Ability.PERSIST | Ability.WRITE | Ability.GROW | Ability.READ,
        "this node has fallen behind the leader because its disk has stalled",
        "use another node, and check the disk",
        explains=("writes_stalled", "disk_stalled"),
    ),
    WRITES_STALLED := Fault(
        "writes_stalled",
        Ability.PERSIST,
        "no write commits, and the disk of this node has stalled",
        "check the disks of all nodes",
        explains=("disk_stalled",),
    ),
    DISK_STALLED := Fault(
        "disk_stalled",
        Ability.PERSIST,
        "the disk of this node has stalled, so the quorum cannot rely on this node",
        "check the disk, and stop no other node until it works",
        is_masked=True,
    ),
    LOW_MEMORY := Fault(
        "low_memory",
        Ability.GROW,
        "not enough memory: node {} cannot hold a store of more than {:.0f} MiB, so writes that need more space are "
        "rejected",
        "{2}",
        details=_read_memory_details,
        error=NoSpace,
    ),
    FULL_STORE := Fault(
        "full",
        Ability.GROW,
        "the store is full and rejects writes that increase its size",
        "delete keys and compact the history, revoke unused leases, or raise the quota with `danube-raft quota set`",
        error=NoSpace,
    ),
)
"""All kinds of faults, in the order in which they are reported."""


class Condition:
    """The active faults of a node or of one of its processes, and the abilities that they leave. Cheap to query."""

    def __init__(self, *messages: local.Faults) -> None:
        self._details = {FAULTS[row]: details for message in messages for row, details in message.active}
        self._refresh()

    @classmethod
    def from_status(cls, status: Mapping[str, Any]) -> Condition:
        """Read the response to a `status` request, in which a lost file also sets `read_only`."""
        condition = cls()
        for fault in FAULTS:
            if status.get(fault.code) and not (fault is FULL_DISK and condition.has(LOST_FILE)):
                condition.set_fault(fault, *fault.details(status), is_active=True)
        return condition

    def status_fields(self) -> Any:
        """The fields of `status` for the active faults. Each has the fault's detail if that is a text, or else True."""
        return {
            fault.code: details[0] if details and isinstance(details[0], str) else True
            for fault, details in self._details.items()
        }

    def set_fault(self, fault: Fault, *details: object, is_active: bool) -> bool:
        """Record the result of a detector. Returns whether the fault has started or ended."""
        previous_details = self._details.pop(fault, None)
        if is_active:
            self._details[fault] = details
        if self._details.get(fault) != previous_details:
            self._refresh()
        was_active = previous_details is not None
        return is_active != was_active

    def _refresh(self) -> None:
        active = [fault for fault in FAULTS if fault in self._details]
        self.message = local.Faults(tuple((FAULTS.index(fault), self._details[fault]) for fault in active))
        self.faults = [fault for fault in active if not any(fault.code in other.explains for other in active)]
        self.can_vote = self._can(Ability.VOTE)
        self.can_persist = self._can(Ability.PERSIST)
        self.can_write = self._can(Ability.WRITE)
        self.can_grow = self.can_write and self._can(Ability.GROW)
        self.can_read = self._can(Ability.READ)

    def _can(self, ability: Ability) -> bool:
        return not any(ability in fault.prevents for fault in self.faults)

    def has(self, *faults: Fault) -> bool:
        """Whether any of these faults is active, even if another fault explains it."""
        return any(fault in self._details for fault in faults)

    def reason(self, fault: Fault) -> Reason:
        return fault.describe(*self._details[fault])

    def describe(self) -> list[str]:
        """Describe each fault that no other fault explains."""
        return [self.reason(fault).text for fault in self.faults]

    def error(self, ability: Ability) -> Rejected:
        """Return the error for a request that needs an ability which the node lacks."""
        fault = next(fault for fault in self.faults if ability in fault.prevents)
        return fault.error(self.reason(fault).text)


def fault_reasons(status: Mapping[str, Any]) -> list[str]:
    """Describe each fault in a status."""
    return Condition.from_status(status).describe()
