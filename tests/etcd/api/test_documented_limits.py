"""The tables in docs/reference/limits.md have the values of the source."""

import re
from pathlib import Path

import pytest

from danube_raft.client.aio.lease import TTL_MIN_MS
from danube_raft.client.core import pipeline
from danube_raft.client.sync.store import MAX_MIRROR_BYTES
from danube_raft.config import Config
from danube_raft.config.checks import MAX_SEEDS
from danube_raft.errors import InvalidArgument
from danube_raft.etcd.api import gateway, lease, monitoring, procedure, scrapes, snapshot
from danube_raft.etcd.api.auth import calls, logins
from danube_raft.etcd.api.flow import large_read_queue, large_reads
from danube_raft.etcd.api.watches import shares, stream
from danube_raft.etcd.grpc import limits as grpc_limits
from danube_raft.kv import limits as kv_limits
from danube_raft.kv.lock_index import MAX_KEYS_PER_QUEUE
from danube_raft.node.consensus.membership.etcd_member_requests import MAX_RESERVATIONS
from danube_raft.node.consensus.membership.member_changes import MAX_JOINING_NODES
from danube_raft.node.kv_server.clients.queues import QueueLimit
from danube_raft.node.supervisor import http_port
from danube_raft.offline.archive import MAX_DUMP_BYTES
from danube_raft.wire import arguments, entry, limits, passwords
from danube_raft_cli.ui import dump_file, folder_delete

PAGE = Path(__file__).parents[3] / "docs/reference/limits.md"
UNITS = {"": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30, "TiB": 1 << 40}
CONFIG = Config()
NODE_QUEUE = QueueLimit(CONFIG, "")
MAX_USER_NAME_CHARS = 100
"""The source has this limit only inside a pattern, so a test below checks the value."""
VALUES = {
    # Data
    "Key or prefix": [limits.MAX_KEY_BYTES],
    "Bound of a native range or a permission": [limits.MAX_RANGE_BOUND_BYTES],
    "Store": [kv_limits.DEFAULT_QUOTA_BYTES, limits.MIN_QUOTA_BYTES, limits.MAX_QUOTA_BYTES],
    "Key history": [CONFIG.history_max_events, CONFIG.history_max_bytes],
    "Atomic prefix delete": [CONFIG.delete_max_keys],
    "Revision, counter, native TTL in milliseconds": [limits.MAX_INTEGER],
    "Keys under the name of a native lock": [kv_limits.MAX_KEYS_PER_LOCK],
    "Indexed keys under the name of any lock": [MAX_KEYS_PER_QUEUE],
    "IDs in one allocation from a counter": [limits.MAX_IDS_PER_ALLOCATION],
    "ID to which one request advances a counter": [limits.MAX_ADVANCED_ID],
    # Requests and transactions
    "Write request, with its keys and values": [CONFIG.max_request_bytes, limits.MAX_REQUEST_BYTES],
    "Conditions, and operations per branch": [CONFIG.max_txn_ops, limits.MAX_TXN_OPERATIONS],
    "Write after its translation into a log entry": [limits.MAX_COMMAND_BYTES],
    "Operations in all branches together": [limits.MAX_TXN_OPERATIONS],
    "Nesting depth": [limits.MAX_TXN_DEPTH],
    "Reads": [limits.MAX_READ_RECORDS, limits.MAX_READ_BYTES],
    "Additional reads per operation": [
        limits.READ_RECORDS_PER_TXN_STEP,
        limits.READ_BYTES_PER_TXN_STEP,
        limits.DEFAULT_MAX_TXN_STEPS,
    ],
    # Users and roles
    "Users with access keys or paths": [kv_limits.MAX_USERS],
    "Access keys per user": [kv_limits.MAX_ACCESS_KEYS],
    "Read paths, and write paths, per user": [limits.MAX_PERMISSION_PATHS],
    "Name of a user with access keys or paths": [MAX_USER_NAME_CHARS],
    "Users with a password or roles": [kv_limits.MAX_ACCOUNTS],
    "Roles": [kv_limits.MAX_ROLES],
    "Roles per user": [kv_limits.MAX_USER_ROLES],
    "Permissions per role": [kv_limits.MAX_PERMISSIONS_PER_ROLE],
    "Other user names, and role names": [arguments.MAX_ETCD_NAME_BYTES],
    "Password": [passwords.MAX_PASSWORD_BYTES],
    "Password hash": [arguments.MAX_PASSWORD_HASH_BYTES, passwords.MAX_BCRYPT_COST],
    # Members
    "Nodes that bootstrap a cluster": [MAX_SEEDS],
    "Joining nodes that catch up concurrently": [MAX_JOINING_NODES],
    "Members that were added with `etcdctl` and have not started": [MAX_RESERVATIONS],
    "Peer URLs of a member": [entry.MAX_ETCD_MEMBER_BYTES],
    "Active alarms": [kv_limits.MAX_ALARMS],
    # The client port
    "Frame": [CONFIG.client_frame_max_bytes],
    "Requests in a frame": [CONFIG.body_max_requests],
    "Pending requests": [CONFIG.waiting_max_commands, CONFIG.waiting_max_bytes],
    "Pending requests of one access key": [NODE_QUEUE.max_commands_per_owner, NODE_QUEUE.max_bytes_per_owner],
    "Time that a node works on a request": [limits.MAX_REQUEST_DURATION_MS / 1_000],
    "Page": [CONFIG.page_max_records, CONFIG.page_max_bytes],
    "Leases in one renewal": [limits.MAX_LEASES_PER_COMMAND],
    "Revisions in one `audit`": [limits.MAX_AUDIT_REVISIONS],
    "Watches per connection": [CONFIG.watches_per_connection_max],
    "Polls of up to 4 KiB per connection": [CONFIG.watches_per_connection_max, CONFIG.waiting_max_commands],
    "Polls of up to 4 KiB per node": [CONFIG.waiting_max_commands],
    "Watches per node, on both ports": [],
    "Prefixes per watch": [limits.MAX_WATCH_PREFIXES],
    "Credit of a watch": [CONFIG.watch_credit_max_bytes],
    "Clients that have written recently": [kv_limits.MAX_SESSIONS, kv_limits.MAX_SESSIONS_PER_ACCESS_KEY],
    "Expired sessions": [kv_limits.MAX_EXPIRED_SESSIONS],
    "Range of a client's serials in flight": [limits.SESSION_SERIAL_WINDOW],
    "Time in which a write may be retried": [limits.WRITE_RETRY_WINDOW_MS / 60_000],
    "Result that is kept for a retry": [kv_limits.MAX_CACHED_RESULT_BYTES],
    # The etcd port
    "Write or linearizable read": [procedure.NODE_REQUEST_TIMEOUT_MS / 1_000],
    "Lease TTL": [lease.TTL_MIN_S, limits.MAX_ETCD_TTL_S],
    "Response": [large_read_queue.MAX_RESPONSE_BYTES + 1],
    "JSON body": [gateway.JSON_BYTES_PER_PROTOBUF_BYTE],
    "Keys in LeaseTimeToLive": [limits.MAX_READ_BYTES],
    "Calls that wait to be started": [],
    "Restarts of a [large read]": [large_reads.MAX_RESTARTS],
    "Watches": [shares.MAX_WATCHES_PER_ETCD_PORT],
    "One revision in a watch": [],
    "Unanswered requests of a stream": [stream.MAX_QUEUED_RESPONSES, lease.MAX_PENDING_RENEWALS],
    "Waiting logins": [logins.MAX_QUEUED_LOGINS],
    "Login request": [calls.MAX_LOGIN_REQUEST_BYTES],
    "Snapshot calls": [snapshot.MAX_SNAPSHOT_CALLS],
    "Waiting scrapes of `/metrics`": [scrapes.MAX_WAITING_SCRAPES],
    "Connections at `etcd_metrics_listen`": [monitoring.MAX_MONITORING_CONNECTIONS],
    "Calls per connection": [grpc_limits.MIN_CONCURRENT_CALLS],
    "Headers of a request": [grpc_limits.MAX_HEADER_BYTES, grpc_limits.MAX_HEADER_FRAMES],
    "Incomplete requests of all connections": [],
    "Canceled calls of a connection that had started": [
        grpc_limits.MAX_STREAM_RESET_BURST,
        grpc_limits.MAX_STREAM_RESETS_PER_S,
    ],
    "Control frames of a connection": [grpc_limits.MAX_CONTROL_FRAMES_PER_S],
    "TLS handshake, and then the first request": [grpc_limits.PREFACE_TIMEOUT_S],
    "Client that does not read": [grpc_limits.SLOW_READER_TIMEOUT_S],
    "Unreachable client": [grpc_limits.UNREACHABLE_TIMEOUT_S],
    # Clients and tools
    "Python mirror": [MAX_MIRROR_BYTES],
    "Read-ahead of a Python bulk call": [pipeline.MAX_BATCH_ITEMS, pipeline.MAX_BATCH_BYTES],
    "Shortest TTL of a lease that the Python client renews": [TTL_MIN_MS],
    "Compressed dump for `import`, after decompression": [MAX_DUMP_BYTES],
    "Import or export in the web UI": [dump_file.MAX_FILE_BYTES, dump_file.MAX_FILE_KEYS],
    "Folder that the web UI deletes": [folder_delete.MAX_DELETED_KEYS],
    "Concurrent connections at `health_listen`": [http_port.MAX_CONNECTIONS],
}


def parse_numbers(text):
    """The numbers in `text`, which may have the forms 4,096, 1.5 MiB and 2^53."""
    numbers = re.findall(r"(?<![\w/])(\d+(?:[,.]\d+)*)(?:\^(\d+))?(?: ([KMGT]iB))?", text)
    return [float(digits.replace(",", "")) ** int(power or 1) * UNITS[unit] for digits, power, unit in numbers]


def test_tables_of_limits_have_the_values_of_the_source():
    without_link_targets = re.sub(r"(?<=\])\(.*?\)", "", PAGE.read_text())
    rows = re.findall(r"^\| (?!Limit \|)(.+?)(?: \([^|]*\))? \| (.+?) \|", without_link_targets, re.MULTILINE)
    assert {name: parse_numbers(value) for name, value in rows} == VALUES
    assert len(rows) == len(VALUES)


def test_user_name_has_the_documented_maximum_length():
    arguments.check_user_name("name", "a" * MAX_USER_NAME_CHARS)
    with pytest.raises(InvalidArgument):
        arguments.check_user_name("name", "a" * (MAX_USER_NAME_CHARS + 1))
