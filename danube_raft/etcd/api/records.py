"""Conversions that the services share: headers, records, key ranges, and errors in the form that etcd clients expect.

etcd clients match the full error text, and act on the status code: UNIMPLEMENTED is final, whereas UNAVAILABLE makes
them try another node.
"""

from __future__ import annotations

from typing import Any, Final, TypeVar

from danube_raft import errors
from danube_raft.etcd.api import messages
from danube_raft.etcd.grpc.call import Status
from danube_raft.kv import accounts
from danube_raft.kv.results import ALARM_ACTIVE, NO_SUCH_KEY, RESERVED_KEY
from danube_raft.kv.users import INVALID_TOKEN, NO_CREDENTIALS
from danube_raft.wire.client import (
    LOST_FILE,
    REPLY_CLUSTER_ID,
    REPLY_NODE_ID,
    REPLY_REVISION,
    REPLY_STATUS,
    REPLY_TERM,
    UNCONFIRMED_FEATURE_LEVEL,
    WireReply,
    read_error,
)
from danube_raft.wire.limits import FIRST_NEGATIVE_LEASE_ID, MAX_INTEGER, MAX_KEY_BYTES, MAX_LEASE_ID
from danube_raft.wire.records import CREATE_REVISION, KEY, LEASE, MOD_REVISION, VALUE, VERSION, WireRecord
from danube_raft.wire.status import NodeStatus

MessageT = TypeVar("MessageT")
_HEADER_ONLY_RESPONSE: Final = messages.PutResponse()
_REUSED_RESPONSE_HEADER: Final = _HEADER_ONLY_RESPONSE.header


class HeaderIds:
    """The cluster ID and the member ID in this process's responses. 0 stands for the native ID in the node's reply."""

    __slots__ = ("cluster_id", "member_id")

    def __init__(self) -> None:
        self.cluster_id = 0
        self.member_id = 0

    def update(self, status: NodeStatus) -> None:
        """Take the IDs from an admin's status. A removed node keeps its member ID."""
        self.cluster_id = status.get("etcd_cluster_id") or self.cluster_id
        self.member_id = status.get("etcd_member_id") or self.member_id


HEADER_IDS: Final = HeaderIds()


class EtcdError(Exception):
    """Fails a call with this status and message."""

    def __init__(self, status: Status, text: str, code: int = 0, details: Any = None) -> None:
        super().__init__(text)
        self.status = status
        self.text = text
        self.code = code
        """The code of the underlying node error, or 0."""
        self.details = details


def server_error(status: Status, text: str) -> EtcdError:
    """Create an error with etcd's standard `etcdserver:` prefix."""
    return EtcdError(status, f"etcdserver: {text}")


def gateway_certificate_error() -> EtcdError:
    """etcd's error for a request to the JSON gateway with a certificate that has a common name."""
    return EtcdError(
        Status.INVALID_ARGUMENT,
        "CommonName of client sending a request against gateway will be ignored and not used as expected",
    )


def plaintext_credentials_error() -> EtcdError:
    """The error for a password or a token on a port that other hosts reach without TLS."""
    return server_error(
        Status.FAILED_PRECONDITION,
        "this port accepts no passwords or tokens, because it has no TLS and is not on loopback; "
        "set etcd_cert_file, or etcd_plaintext_passwords on a trusted network",
    )


ACCESS_DENIED_CODES: Final = frozenset((errors.Unauthenticated.code, errors.PermissionDenied.code))
"""The errors that a lagging node may return by mistake. The request was not applied."""
NON_RETRYABLE_STATUSES: Final = frozenset(
    (Status.PERMISSION_DENIED, Status.UNAUTHENTICATED, Status.INVALID_ARGUMENT, Status.FAILED_PRECONDITION)
)
"""The errors after which the port does not retry for a stream."""
_ERRORS_BY_CODE: Final[dict[int, tuple[Status, str]]] = {
    errors.KeyEmpty.code: (Status.INVALID_ARGUMENT, "key is not provided"),
    errors.RequestTooLarge.code: (Status.INVALID_ARGUMENT, "request is too large"),
    errors.TooManyOperations.code: (Status.INVALID_ARGUMENT, "too many operations in txn request"),
    errors.DuplicateKey.code: (Status.INVALID_ARGUMENT, "duplicate key given in txn request"),
    errors.Compacted.code: (Status.OUT_OF_RANGE, "mvcc: required revision has been compacted"),
    errors.FutureRevision.code: (Status.OUT_OF_RANGE, "mvcc: required revision is a future revision"),
    errors.LeaseNotFound.code: (Status.NOT_FOUND, "requested lease not found"),
    errors.LeaseExists.code: (Status.FAILED_PRECONDITION, "lease already exists"),
    errors.NoLeader.code: (Status.UNAVAILABLE, "no leader"),
    errors.Overloaded.code: (Status.RESOURCE_EXHAUSTED, "too many requests"),
    errors.Timeout.code: (Status.UNAVAILABLE, "request timed out"),
    errors.MemberNotFound.code: (Status.NOT_FOUND, "member not found"),
    errors.MemberExists.code: (Status.FAILED_PRECONDITION, "Peer URLs already exists"),
    errors.MembersChanging.code: (Status.UNAVAILABLE, "unhealthy cluster"),
    errors.LearnerNotReady.code: (
        Status.FAILED_PRECONDITION,
        "can only promote a learner member which is in sync with leader",
    ),
    errors.PermissionDenied.code: (Status.PERMISSION_DENIED, "permission denied"),
    # The user named in the certificate was removed. With UNAUTHENTICATED, clients would request new tokens in a loop.
    errors.Unauthenticated.code: (Status.PERMISSION_DENIED, "permission denied"),
    errors.NoSpace.code: (Status.RESOURCE_EXHAUSTED, "mvcc: database space exceeded"),
    errors.ProtocolVersion.code: (Status.UNAVAILABLE, "not capable"),
    errors.Uncertain.code: (Status.UNAVAILABLE, "request timed out"),
}
"""The etcd error for each error code of the node."""
AUTH_ERRORS: Final = {
    accounts.NO_SUCH_USER: (Status.FAILED_PRECONDITION, "user name not found"),
    accounts.USER_EXISTS: (Status.FAILED_PRECONDITION, "user name already exists"),
    accounts.NO_SUCH_ROLE: (Status.FAILED_PRECONDITION, "role name not found"),
    accounts.ROLE_EXISTS: (Status.FAILED_PRECONDITION, "role name already exists"),
    accounts.ROLE_NOT_GRANTED: (Status.FAILED_PRECONDITION, "role is not granted to the user"),
    accounts.PERMISSION_NOT_GRANTED: (Status.FAILED_PRECONDITION, "permission is not granted to the role"),
    accounts.NO_ROOT_USER: (Status.FAILED_PRECONDITION, "root user does not exist"),
    accounts.NO_ROOT_ROLE: (Status.FAILED_PRECONDITION, "root user does not have root role"),
    accounts.EMPTY_RANGE: (Status.INVALID_ARGUMENT, "invalid auth management"),
    accounts.ROOT_REQUIRED: (Status.INVALID_ARGUMENT, "invalid auth management"),
}
LOGIN_ERRORS: Final = {
    NO_CREDENTIALS: (Status.INVALID_ARGUMENT, "user name is empty"),
    INVALID_TOKEN: (Status.UNAUTHENTICATED, "invalid auth token"),
}
"""The etcd error for each `details` value of Unauthenticated. Clients log in again after these errors."""
_INVALID_ARGUMENT_ERRORS: Final = {
    **AUTH_ERRORS,
    NO_SUCH_KEY: (Status.INVALID_ARGUMENT, "key not found"),
    RESERVED_KEY: (Status.PERMISSION_DENIED, "permission denied"),
}
"""The etcd error for each `details` value of InvalidArgument."""


def translate_error(reply: WireReply) -> EtcdError:
    """Translate an error reply from the node into the error for an etcd client."""
    code = reply[REPLY_STATUS]
    error = read_error(reply)
    message = error.message
    details = error.details

    status_and_text = _ERRORS_BY_CODE.get(code)
    if code == errors.InvalidArgument.code and isinstance(details, str):
        if details == accounts.MEMBER_ALLOWS_ANONYMOUS_ACCESS:
            status_and_text = Status.FAILED_PRECONDITION, message
        else:
            status_and_text = _INVALID_ARGUMENT_ERRORS.get(details)
    elif code == errors.Unauthenticated.code and isinstance(details, str):
        status_and_text = LOGIN_ERRORS.get(details, status_and_text)
    elif code == errors.Timeout.code and details == UNCONFIRMED_FEATURE_LEVEL:
        status_and_text = Status.FAILED_PRECONDITION, message
    elif code in (errors.RequestTooLarge.code, errors.TooManyOperations.code):
        # The port has applied etcd's own limits (`request_limits.py`), so the message names one that etcd lacks.
        status, text = _ERRORS_BY_CODE[code]
        status_and_text = status, f"{text}: {message}"
    elif code == errors.NoSpace.code and details == LOST_FILE:
        status_and_text = Status.RESOURCE_EXHAUSTED, message
    elif code == errors.Rejected.code and details == ALARM_ACTIVE:
        status_and_text = Status.DATA_LOSS, "corrupt cluster"

    status, text = status_and_text or (Status.INVALID_ARGUMENT, str(message))
    return EtcdError(status, f"etcdserver: {text}", code, details)


def with_header(response: MessageT, reply: WireReply) -> MessageT:
    """Fill the response header from a node reply, and return the response."""
    header: Any = response.header  # type: ignore[attr-defined]
    header.cluster_id = HEADER_IDS.cluster_id or reply[REPLY_CLUSTER_ID]
    header.member_id = HEADER_IDS.member_id or reply[REPLY_NODE_ID]
    header.raft_term = reply[REPLY_TERM]
    header.revision = reply[REPLY_REVISION]
    return response


def header_only_response(reply: WireReply) -> Any:
    """The response to a put without a previous record. All puts share this message for speed: serialize it at once."""
    _REUSED_RESPONSE_HEADER.cluster_id = HEADER_IDS.cluster_id or reply[REPLY_CLUSTER_ID]
    _REUSED_RESPONSE_HEADER.member_id = HEADER_IDS.member_id or reply[REPLY_NODE_ID]
    _REUSED_RESPONSE_HEADER.raft_term = reply[REPLY_TERM]
    _REUSED_RESPONSE_HEADER.revision = reply[REPLY_REVISION]
    return _HEADER_ONLY_RESPONSE


def fill_key_value(key_value: Any, record: WireRecord) -> None:
    """Fill a KeyValue with a record."""
    key = record[KEY]
    value = record[VALUE]
    lease = record[LEASE]

    key_value.create_revision = record[CREATE_REVISION]
    key_value.mod_revision = record[MOD_REVISION]
    key_value.version = record[VERSION]
    key_value.key = key.encode() if isinstance(key, str) else key
    if value:
        key_value.value = value
    if lease:
        key_value.lease = to_etcd_lease_id(lease)


def to_range_end(range_end: bytes) -> bytes | None:
    """The end of a range; None: no bound."""
    return None if range_end == b"\0" else truncate_range_bound(range_end)


def truncate_range_bound(key: bytes) -> bytes:
    """A range bound that the node accepts and that selects the same keys.

    No stored key is longer than `MAX_KEY_BYTES`.
    """
    return key if len(key) <= MAX_KEY_BYTES else key[:MAX_KEY_BYTES] + b"\0"


def key_range(request: Any) -> tuple[bytes, bytes | None]:
    """The start and the end of the range that a request's `key` and `range_end` select."""
    return truncate_range_bound(request.key), to_range_end(request.range_end or request.key + b"\0")


def is_one_key(request: Any) -> bool:
    """Whether a request selects a single key that is short enough to exist."""
    return not request.range_end and len(request.key) <= MAX_KEY_BYTES


def clamp_to_supported_int_range(number: int) -> int:
    """The nearest number that the node accepts. No revision, version or count is outside of that interval."""
    return min(max(number, 0), MAX_INTEGER)


def to_node_lease_id(lease: int) -> int:
    """The node's ID for a lease ID of an etcd client."""
    return lease & MAX_LEASE_ID


def to_etcd_lease_id(lease: int) -> int:
    """The etcd client's ID for a lease ID of the node."""
    return lease if lease < FIRST_NEGATIVE_LEASE_ID else lease - MAX_LEASE_ID - 1


def check_key(key: bytes) -> None:
    """Raise EtcdError if the key is empty."""
    if not key:
        raise server_error(Status.INVALID_ARGUMENT, "key is not provided")
