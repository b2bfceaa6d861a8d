"""One sample of every message type. Tests serialize, corrupt and send them, and `tests/data/` stores their encoded
form.
"""

from typing import Any

from danube_raft.wire import peer
from danube_raft.wire.entry import KIND_BATCH, Entry
from danube_raft.wire.term_starts import TermStart, pack_term_starts

ENTRY = Entry(9, 3, KIND_BATCH, 1_000, 1_700_000_000_000, (7, 2, 5), b"abc")
TERM_STARTS = pack_term_starts([TermStart(4, 2), TermStart(8, 3, b"c" * 16)])
HEADER = peer.Header(77, 1, 2, 3, 4)

PEER: list[peer.Message] = [
    peer.RequestPreVote(4, 9, 3),
    peer.PreVoteReply(4, True),
    peer.RequestVote(9, 3, False),
    peer.VoteReply(True),
    peer.AppendEntries(8, 3, 7, 1_000, (ENTRY,), 99),
    peer.AppendReply(True, 9, 0, 0, True),
    peer.Heartbeat(5, 7, 1_000, True, 99),
    peer.HeartbeatReply(5, 9, 4, True, True, 1_000),
    peer.SnapshotChunk(9, 3, b"c", 4, b"s", 70, b"k", 0, b"data"),
    peer.SnapshotChunkReply(9, 3, 4, True),
    peer.TimeoutNow(),
    peer.ForwardBatch((7, 2, 5), b"abc"),
    peer.ForwardRejected((7, 2, 5), "overloaded", 0),
    peer.ForwardReadIndex((7, 2, 5), True),
    peer.ForwardReadReply((7, 2, 5), 12, 3_000, 11),
    peer.GetNodeInfo(9),
    peer.NodeInfo(1, 77, "a:1", "a:2", ("b:1",), True, 1, 9),
    peer.PrepareInit(77, b"c", 1_000),
    peer.PrepareInitReply(False, "no", 77),
    peer.AskSnapshot(9),
    peer.Invite(77, b"\x93\x90\x90\x90", "voter"),
    peer.Join("learner", "a:1", "a:2", (3, 4)),
    peer.LaterBoot(5),
    peer.AskLeader((7, 2, 5), b"\x91\xa7members"),
    peer.LeaderReply((7, 2, 5), b"\x92\x00\xc0"),
    peer.CompareLog(6, 7, TERM_STARTS, 9, 9, b"c"),
    peer.CompareLogReply(6, TERM_STARTS, 10, b"c"),
    peer.ReportRequest((7, 2, 5), "status"),
    peer.ReportReply((7, 2, 5), b"\x81\xa4term\x03"),
    peer.MeasureLatency(),
    peer.LatencyReport(3),
    peer.Ping(1_000),
    peer.PingReply(1_000),
]

LEASE = 3
"""The lease ID that `lease_grant` returns when these requests are recorded."""
REQUEST_ID = 5
"""All requests share this ID, so `watch_cancel` and similar requests refer to the watch that `watch` opens."""

REQUESTS: dict[str, tuple[tuple[Any, ...], tuple[Any, ...]]] = {
    "put": (("/a", b"v"), ("/a", b"v", False, 0)),
    "put_with_ttl": (("/a", b"v", 32_000), ("/a", b"v", 32_000, False)),
    "delete": (("/a", True), ("/a", True)),
    "delete_prefix": (("/a",), ("/a",)),
    "compare_and_swap": (("/a", None, b"v"), ("/a", None, b"v", None)),
    "allocate_id": (("t", 9), ("t", 9)),
    "advance_counter": (("t", 90), ("t", 90)),
    "txn": (
        ((("version", "/a", 1),), (("put", "/a", b"v"),)),
        ((("version", "/a", 1),), (("put", "/a", b"v"),), ()),
    ),
    "announce": (("http://a:2379",), ("http://a:2379", False)),
    "lease_grant": ((10_000,), (10_000, 0)),
    "lease_keep_alive": (((LEASE, 99),), ((LEASE, 99),)),
    "lease_time_to_live": ((LEASE,), (LEASE, False)),
    "lease_list": ((), (0,)),
    "lock": (("/locks/a", LEASE), ("/locks/a", LEASE, 0, b"", 0)),
    "lease_revoke": ((LEASE,), (LEASE,)),
    "compact": ((300,), (300, False)),
    "alarm": ((7, "nospace", False), (7, "nospace", False)),
    "digest": ((), ()),
    "user_set": (("u", ("/a",), ()), ("u", ("/a",), (), False, False)),
    "user_remove": (("u",), ("u",)),
    "user_key_add": (("u", "h", "k" * 40), ("u", "h", "k" * 40)),
    "quota": ((), ()),
    "quota_set": ((1 << 30,), (1 << 30,)),
    "quota_init": ((1 << 29,), (1 << 29,)),
    "user_copies": ((False,), (False,)),
    "user_key_remove": (("u", "h"), ("u", "h")),
    "user_create": (("p", b"hash", b"s" * 32), ("p", b"hash", b"s" * 32)),
    "user_password": (("p", None, b"t" * 32), ("p", None, b"t" * 32)),
    "role_add": (("r",), ("r",)),
    "role_grant": (("r", b"/a", b"/b", "read"), ("r", b"/a", b"/b", "read")),
    "user_grant_role": (("p", "r"), ("p", "r")),
    "user_list": ((), ("",)),
    "role_list": ((), ("",)),
    "user_login": (("p",), ("p",)),
    "user_revoke_role": (("p", "r"), ("p", "r")),
    "role_revoke": (("r", b"/a", b"/b"), ("r", b"/a", b"/b")),
    "role_remove": (("r",), ("r",)),
    "auth_enable": ((), ()),
    "auth_disable": ((), ()),
    "expire": ((((1, 0), (2, 7)),), (((1, 0), (2, 7)),)),
    "digest_report": ((7, 1, b"s" * 32, 2), (7, 1, b"s" * 32, 2)),
    "raise_feature_level": ((2,), (2,)),
    "confirm_feature_level": ((), ()),
    "reject": ((128, False), (128, False)),
    "get": (("/a",), ("/a", None, False, None)),
    "read_txn": (((), (("get", "/a"),)), ((), (("get", "/a"),), (), None)),
    "range": (("/a", 10), ("/a", 10, None, None, False, False, False, None, None, False, False, None)),
    "get_children": (("/",), ("/", None, None, None)),
    "get_bulk": (("/a", 10), ("/a", 10, None, None)),
    "watch": ((("/a", "/b"), 2), (("/a", "/b"), 2, 1_048_576, False, False, True, True, False)),
    "watch_key": (("/a", 2), ("/a", 2, 1_048_576, False, False, True, True, False)),
    "watch_range": (("/a", "/c", 2), ("/a", "/c", 2, 1_048_576, False, False, True, True, False)),
    "watch_credit": ((5, 100), (5, 100)),
    "watch_cancel": ((5,), (5,)),
    "watch_positions": (((5, 6),), ((5, 6),)),
    "watch_progress": ((5,), (5,)),
    "watch_poll": (("/a", 1), ("/a", 1, 0, False, False, True, True, False)),
    "status": ((), ()),
    "diagnostics": ((), ()),
    "usage": ((), ()),
    "member_report": ((7, "status"), (7, "status")),
    "lease_confirm": ((5,), (5,)),
    "lock_waiter": (("/l/",), ("/l/", None)),
    "lock_list": ((), ("",)),
    "whoami": ((), ()),
    "members": ((), ()),
    "member_history": ((), ()),
    "change_members": (("remove", "a:1"), ("remove", "a:1", False, "", False)),
    "change_etcd_members": (("remove", 2**64 - 1), ("remove", 2**64 - 1, (), False, False)),
    "digest_reports": ((7,), (7,)),
    "snapshot_take": ((7,), (7,)),
    "snapshot_chunk": ((7, 2, 1_048_576, 65_536), (7, 2, 1_048_576, 65_536)),
    "leadership_poll": ((3, 1), (3, 1, 0)),
}
"""By operation: the arguments that a client sends, and the full arguments that the node decodes."""
