"""The table of limits in docs/from-etcd/differences.md has the values of the source."""

import re
from pathlib import Path

from danube_raft.config import Config
from danube_raft.etcd.api import gateway, large_reads, lease, monitoring, node_link, scrapes, snapshot, turns
from danube_raft.etcd.api.auth import calls, logins
from danube_raft.etcd.api.watches import stream
from danube_raft.etcd.grpc import limits as grpc_limits
from danube_raft.kv import limits as kv_limits
from danube_raft.node.consensus.etcd_member_requests import MAX_RESERVATIONS
from danube_raft.node.kv_server.queues import QueueLimit
from danube_raft.wire import arguments, entry, limits, passwords

UNITS = {"": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30, "TiB": 1 << 40}
NODE_QUEUE = QueueLimit(Config(), "")
VALUES = {
    "Key": [limits.MAX_KEY_BYTES],
    "Highest `--max-request-bytes`": [limits.MAX_REQUEST_BYTES, limits.MAX_COMMAND_BYTES],
    "Highest `--max-txn-ops`": [limits.MAX_TXN_STEPS],
    "Nested transactions": [limits.MAX_NESTED_TXN_STEPS, limits.MAX_TXN_DEPTH],
    "Reads in a transaction that writes": [limits.MAX_READ_RECORDS, limits.MAX_READ_BYTES],
    "Keys in LeaseTimeToLive": [limits.MAX_READ_BYTES],
    "JSON body": [gateway.JSON_BYTES_PER_PROTOBUF_BYTE],
    "Highest quota": [limits.MAX_QUOTA_BYTES],
    "Users and roles": [
        kv_limits.MAX_ACCOUNTS,
        kv_limits.MAX_ROLES,
        kv_limits.MAX_USER_ROLES,
        kv_limits.MAX_PERMISSIONS_PER_ROLE,
    ],
    "User and role names": [arguments.MAX_ETCD_NAME_BYTES],
    "Password hashes": [arguments.MAX_PASSWORD_HASH_BYTES, passwords.MAX_BCRYPT_COST],
    "Alarms": [kv_limits.MAX_ALARMS],
    "Members that have not started": [MAX_RESERVATIONS],
    "Peer URLs of a member": [entry.MAX_ETCD_MEMBER_BYTES],
    "Requests in the node": [NODE_QUEUE.max_commands_per_owner, NODE_QUEUE.max_bytes_per_owner],
    "Lock waiters and observers that are notified at once": [NODE_QUEUE.max_commands_per_owner],
    "Requests in the port": [node_link.MAX_PENDING_REQUESTS, node_link.MAX_QUEUE_BYTES],
    "Waiting [large reads]": [turns.MAX_WAITING_BYTES, turns.WAITING_OVERHEAD_BYTES],
    "One response": [],
    "Restarts of a large read": [large_reads.MAX_RESTARTS],
    "Watches": [stream.MAX_WATCHES_PER_PORT],
    "Unanswered requests of a stream": [stream.MAX_QUEUED_RESPONSES, lease.MAX_PENDING_RENEWALS],
    "Waiting logins": [logins.MAX_QUEUED_LOGINS],
    "Login request": [calls.MAX_LOGIN_REQUEST_BYTES],
    "Snapshot calls": [snapshot.MAX_SNAPSHOT_CALLS],
    "Waiting scrapes of `/metrics`": [scrapes.MAX_WAITING_SCRAPES],
    "Connections": [monitoring.MAX_MONITORING_CONNECTIONS],
    "One revision in a watch": [grpc_limits.MAX_PORT_BUFFER_BYTES],
    "Calls per connection": [grpc_limits.MAX_CONCURRENT_CALLS],
    "Headers of a request": [grpc_limits.MAX_HEADER_BYTES, grpc_limits.MAX_HEADER_FRAMES],
    "Incomplete requests of a connection": [grpc_limits.MAX_PARTIAL_MESSAGE_BYTES, grpc_limits.MIN_PARTIAL_MESSAGES],
    "Unsent responses of a connection, except large reads": [
        grpc_limits.MAX_UNSENT_BYTES,
        grpc_limits.MAX_STALLED_UNSENT_BYTES,
    ],
    "Incomplete requests and unsent responses of all connections": [grpc_limits.MAX_PORT_BUFFER_BYTES],
    "Canceled calls of a connection": [grpc_limits.MAX_STREAM_RESET_BURST, grpc_limits.MAX_STREAM_RESETS_PER_S],
    "Control frames of a connection": [grpc_limits.MAX_CONTROL_FRAMES_PER_S],
    "Handshake": [grpc_limits.PREFACE_TIMEOUT_S],
    "Client that does not read": [grpc_limits.SLOW_READER_TIMEOUT_S, turns.STALL_TIMEOUT_S],
    "Unreachable client": [grpc_limits.UNREACHABLE_TIMEOUT_S],
}


def parse_numbers(text):
    numbers = re.findall(r"(?<![\w/])(\d+(?:,\d+)*)(?: ([KMGT]iB))?", text)
    return [int(digits.replace(",", "")) * UNITS[unit] for digits, unit in numbers]


def test_table_of_limits_has_the_values_of_the_source():
    page = (Path(__file__).parents[3] / "docs/from-etcd/differences.md").read_text()
    section = re.sub(r"(?<=\])\(.*?\)", "", page.partition("\n## Limits\n")[2].partition("\n## ")[0])
    _, *rows = re.findall(r"^\| (.+?) \| (.+?) \| .+ \| .+ \|$", section, re.MULTILINE)
    assert {name: parse_numbers(value) for name, value in rows} == VALUES
