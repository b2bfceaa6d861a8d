"""The messages of the etcd v3 API: `messages.PutRequest(key=b"/a")`.

The schema has their names, numbers and types, which every client has to share. protobuf makes classes of it when the process starts.

    Message: number name type, …       `*type` is a list; `|union` names the union of which the field is a part
    Message.Enum = number name, …
    /service/method Request Answer     `*Request` is a stream of them
"""

from __future__ import annotations

import re
from typing import Any, Final, NamedTuple

from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor_pb2 import DescriptorProto, FieldDescriptorProto, FileDescriptorProto
from google.protobuf.message import DecodeError

SCHEMA = """
KeyValue: 1 key bytes, 2 create_revision int64, 3 mod_revision int64, 4 version int64, 5 value bytes, 6 lease int64
Event: 1 type Event.EventType, 2 kv KeyValue, 3 prev_kv KeyValue
Event.EventType = 0 PUT, 1 DELETE

ResponseHeader: 1 cluster_id uint64, 2 member_id uint64, 3 revision int64, 4 raft_term uint64

RangeRequest: 1 key bytes, 2 range_end bytes, 3 limit int64, 4 revision int64, 5 sort_order RangeRequest.SortOrder, 6 sort_target RangeRequest.SortTarget, 7 serializable bool, 8 keys_only bool, 9 count_only bool, 10 min_mod_revision int64, 11 max_mod_revision int64, 12 min_create_revision int64, 13 max_create_revision int64
RangeRequest.SortOrder = 0 NONE, 1 ASCEND, 2 DESCEND
RangeRequest.SortTarget = 0 KEY, 1 VERSION, 2 CREATE, 3 MOD, 4 VALUE
RangeResponse: 1 header ResponseHeader, 2 kvs *KeyValue, 3 more bool, 4 count int64
RangeStreamResponse: 1 range_response RangeResponse
PutRequest: 1 key bytes, 2 value bytes, 3 lease int64, 4 prev_kv bool, 5 ignore_value bool, 6 ignore_lease bool
PutResponse: 1 header ResponseHeader, 2 prev_kv KeyValue
DeleteRangeRequest: 1 key bytes, 2 range_end bytes, 3 prev_kv bool
DeleteRangeResponse: 1 header ResponseHeader, 2 deleted int64, 3 prev_kvs *KeyValue
Compare: 1 result Compare.CompareResult, 2 target Compare.CompareTarget, 3 key bytes, 4 version int64 |target_union, 5 create_revision int64 |target_union, 6 mod_revision int64 |target_union, 7 value bytes |target_union, 8 lease int64 |target_union, 64 range_end bytes
Compare.CompareResult = 0 EQUAL, 1 GREATER, 2 LESS, 3 NOT_EQUAL
Compare.CompareTarget = 0 VERSION, 1 CREATE, 2 MOD, 3 VALUE, 4 LEASE
TxnRequest: 1 compare *Compare, 2 success *RequestOp, 3 failure *RequestOp
RequestOp: 1 request_range RangeRequest |request, 2 request_put PutRequest |request, 3 request_delete_range DeleteRangeRequest |request, 4 request_txn TxnRequest |request
TxnResponse: 1 header ResponseHeader, 2 succeeded bool, 3 responses *ResponseOp
ResponseOp: 1 response_range RangeResponse |response, 2 response_put PutResponse |response, 3 response_delete_range DeleteRangeResponse |response, 4 response_txn TxnResponse |response
CompactionRequest: 1 revision int64, 2 physical bool
CompactionResponse: 1 header ResponseHeader
/etcdserverpb.KV/Range RangeRequest RangeResponse
/etcdserverpb.KV/RangeStream RangeRequest *RangeStreamResponse
/etcdserverpb.KV/Put PutRequest PutResponse
/etcdserverpb.KV/DeleteRange DeleteRangeRequest DeleteRangeResponse
/etcdserverpb.KV/Txn TxnRequest TxnResponse
/etcdserverpb.KV/Compact CompactionRequest CompactionResponse

WatchRequest: 1 create_request WatchCreateRequest |request_union, 2 cancel_request WatchCancelRequest |request_union, 3 progress_request WatchProgressRequest |request_union
WatchCreateRequest: 1 key bytes, 2 range_end bytes, 3 start_revision int64, 4 progress_notify bool, 5 filters *WatchCreateRequest.FilterType, 6 prev_kv bool, 7 watch_id int64, 8 fragment bool
WatchCreateRequest.FilterType = 0 NOPUT, 1 NODELETE
WatchCancelRequest: 1 watch_id int64
WatchProgressRequest:
WatchResponse: 1 header ResponseHeader, 2 watch_id int64, 3 created bool, 4 canceled bool, 5 compact_revision int64, 6 cancel_reason string, 7 fragment bool, 11 events *Event
/etcdserverpb.Watch/Watch *WatchRequest *WatchResponse

LeaseGrantRequest: 1 TTL int64, 2 ID int64
LeaseGrantResponse: 1 header ResponseHeader, 2 ID int64, 3 TTL int64, 4 error string
LeaseRevokeRequest: 1 ID int64
LeaseRevokeResponse: 1 header ResponseHeader
LeaseKeepAliveRequest: 1 ID int64
LeaseKeepAliveResponse: 1 header ResponseHeader, 2 ID int64, 3 TTL int64
LeaseTimeToLiveRequest: 1 ID int64, 2 keys bool
LeaseTimeToLiveResponse: 1 header ResponseHeader, 2 ID int64, 3 TTL int64, 4 grantedTTL int64, 5 keys *bytes
LeaseLeasesRequest:
LeaseStatus: 1 ID int64
LeaseLeasesResponse: 1 header ResponseHeader, 2 leases *LeaseStatus
/etcdserverpb.Lease/LeaseGrant LeaseGrantRequest LeaseGrantResponse
/etcdserverpb.Lease/LeaseRevoke LeaseRevokeRequest LeaseRevokeResponse
/etcdserverpb.Lease/LeaseKeepAlive *LeaseKeepAliveRequest *LeaseKeepAliveResponse
/etcdserverpb.Lease/LeaseTimeToLive LeaseTimeToLiveRequest LeaseTimeToLiveResponse
/etcdserverpb.Lease/LeaseLeases LeaseLeasesRequest LeaseLeasesResponse

Member: 1 ID uint64, 2 name string, 3 peerURLs *string, 4 clientURLs *string, 5 isLearner bool
MemberAddRequest: 1 peerURLs *string, 2 isLearner bool
MemberAddResponse: 1 header ResponseHeader, 2 member Member, 3 members *Member
MemberRemoveRequest: 1 ID uint64
MemberRemoveResponse: 1 header ResponseHeader, 2 members *Member
MemberListRequest: 1 linearizable bool
MemberListResponse: 1 header ResponseHeader, 2 members *Member
MemberPromoteRequest: 1 ID uint64
MemberPromoteResponse: 1 header ResponseHeader, 2 members *Member
/etcdserverpb.Cluster/MemberAdd MemberAddRequest MemberAddResponse
/etcdserverpb.Cluster/MemberRemove MemberRemoveRequest MemberRemoveResponse
/etcdserverpb.Cluster/MemberList MemberListRequest MemberListResponse
/etcdserverpb.Cluster/MemberPromote MemberPromoteRequest MemberPromoteResponse

AlarmType = 0 NONE, 1 NOSPACE, 2 CORRUPT
AlarmRequest: 1 action AlarmRequest.AlarmAction, 2 memberID uint64, 3 alarm AlarmType
AlarmRequest.AlarmAction = 0 GET, 1 ACTIVATE, 2 DEACTIVATE
AlarmMember: 1 memberID uint64, 2 alarm AlarmType
AlarmResponse: 1 header ResponseHeader, 2 alarms *AlarmMember
StatusRequest:
StatusResponse: 1 header ResponseHeader, 2 version string, 3 dbSize int64, 4 leader uint64, 5 raftIndex uint64, 6 raftTerm uint64, 7 raftAppliedIndex uint64, 8 errors *string, 9 dbSizeInUse int64, 10 isLearner bool, 11 storageVersion string, 12 dbSizeQuota int64
DefragmentRequest:
DefragmentResponse: 1 header ResponseHeader
HashRequest:
HashResponse: 1 header ResponseHeader, 2 hash uint32
HashKVRequest: 1 revision int64
HashKVResponse: 1 header ResponseHeader, 2 hash uint32, 3 compact_revision int64, 4 hash_revision int64
SnapshotRequest:
SnapshotResponse: 1 header ResponseHeader, 2 remaining_bytes uint64, 3 blob bytes, 4 version string
MoveLeaderRequest: 1 targetID uint64
MoveLeaderResponse: 1 header ResponseHeader
/etcdserverpb.Maintenance/Alarm AlarmRequest AlarmResponse
/etcdserverpb.Maintenance/Status StatusRequest StatusResponse
/etcdserverpb.Maintenance/Defragment DefragmentRequest DefragmentResponse
/etcdserverpb.Maintenance/Hash HashRequest HashResponse
/etcdserverpb.Maintenance/HashKV HashKVRequest HashKVResponse
/etcdserverpb.Maintenance/Snapshot SnapshotRequest *SnapshotResponse
/etcdserverpb.Maintenance/MoveLeader MoveLeaderRequest MoveLeaderResponse

AuthStatusRequest:
AuthStatusResponse: 1 header ResponseHeader, 2 enabled bool, 3 authRevision uint64
AuthenticateRequest: 1 name string, 2 password string
AuthenticateResponse: 1 header ResponseHeader, 2 token string
UserAddOptions: 1 no_password bool
Permission: 1 permType Permission.Type, 2 key bytes, 3 range_end bytes
Permission.Type = 0 READ, 1 WRITE, 2 READWRITE
AuthEnableRequest:
AuthEnableResponse: 1 header ResponseHeader
AuthDisableRequest:
AuthDisableResponse: 1 header ResponseHeader
AuthUserAddRequest: 1 name string, 2 password string, 3 options UserAddOptions, 4 hashedPassword string
AuthUserAddResponse: 1 header ResponseHeader
AuthUserGetRequest: 1 name string
AuthUserGetResponse: 1 header ResponseHeader, 2 roles *string
AuthUserListRequest:
AuthUserListResponse: 1 header ResponseHeader, 2 users *string
AuthUserDeleteRequest: 1 name string
AuthUserDeleteResponse: 1 header ResponseHeader
AuthUserChangePasswordRequest: 1 name string, 2 password string, 3 hashedPassword string
AuthUserChangePasswordResponse: 1 header ResponseHeader
AuthUserGrantRoleRequest: 1 user string, 2 role string
AuthUserGrantRoleResponse: 1 header ResponseHeader
AuthUserRevokeRoleRequest: 1 name string, 2 role string
AuthUserRevokeRoleResponse: 1 header ResponseHeader
AuthRoleAddRequest: 1 name string
AuthRoleAddResponse: 1 header ResponseHeader
AuthRoleGetRequest: 1 role string
AuthRoleGetResponse: 1 header ResponseHeader, 2 perm *Permission
AuthRoleListRequest:
AuthRoleListResponse: 1 header ResponseHeader, 2 roles *string
AuthRoleDeleteRequest: 1 role string
AuthRoleDeleteResponse: 1 header ResponseHeader
AuthRoleGrantPermissionRequest: 1 name string, 2 perm Permission
AuthRoleGrantPermissionResponse: 1 header ResponseHeader
AuthRoleRevokePermissionRequest: 1 role string, 2 key bytes, 3 range_end bytes
AuthRoleRevokePermissionResponse: 1 header ResponseHeader
/etcdserverpb.Auth/AuthEnable AuthEnableRequest AuthEnableResponse
/etcdserverpb.Auth/AuthDisable AuthDisableRequest AuthDisableResponse
/etcdserverpb.Auth/UserAdd AuthUserAddRequest AuthUserAddResponse
/etcdserverpb.Auth/UserGet AuthUserGetRequest AuthUserGetResponse
/etcdserverpb.Auth/UserList AuthUserListRequest AuthUserListResponse
/etcdserverpb.Auth/UserDelete AuthUserDeleteRequest AuthUserDeleteResponse
/etcdserverpb.Auth/UserChangePassword AuthUserChangePasswordRequest AuthUserChangePasswordResponse
/etcdserverpb.Auth/UserGrantRole AuthUserGrantRoleRequest AuthUserGrantRoleResponse
/etcdserverpb.Auth/UserRevokeRole AuthUserRevokeRoleRequest AuthUserRevokeRoleResponse
/etcdserverpb.Auth/RoleAdd AuthRoleAddRequest AuthRoleAddResponse
/etcdserverpb.Auth/RoleGet AuthRoleGetRequest AuthRoleGetResponse
/etcdserverpb.Auth/RoleList AuthRoleListRequest AuthRoleListResponse
/etcdserverpb.Auth/RoleDelete AuthRoleDeleteRequest AuthRoleDeleteResponse
/etcdserverpb.Auth/RoleGrantPermission AuthRoleGrantPermissionRequest AuthRoleGrantPermissionResponse
/etcdserverpb.Auth/RoleRevokePermission AuthRoleRevokePermissionRequest AuthRoleRevokePermissionResponse
/etcdserverpb.Auth/AuthStatus AuthStatusRequest AuthStatusResponse
/etcdserverpb.Auth/Authenticate AuthenticateRequest AuthenticateResponse

LockRequest: 1 name bytes, 2 lease int64
LockResponse: 1 header ResponseHeader, 2 key bytes
UnlockRequest: 1 key bytes
UnlockResponse: 1 header ResponseHeader
/v3lockpb.Lock/Lock LockRequest LockResponse
/v3lockpb.Lock/Unlock UnlockRequest UnlockResponse

LeaderKey: 1 name bytes, 2 key bytes, 3 rev int64, 4 lease int64
CampaignRequest: 1 name bytes, 2 lease int64, 3 value bytes
CampaignResponse: 1 header ResponseHeader, 2 leader LeaderKey
ProclaimRequest: 1 leader LeaderKey, 2 value bytes
ProclaimResponse: 1 header ResponseHeader
LeaderRequest: 1 name bytes
LeaderResponse: 1 header ResponseHeader, 2 kv KeyValue
ResignRequest: 1 leader LeaderKey
ResignResponse: 1 header ResponseHeader
/v3electionpb.Election/Campaign CampaignRequest CampaignResponse
/v3electionpb.Election/Proclaim ProclaimRequest ProclaimResponse
/v3electionpb.Election/Leader LeaderRequest LeaderResponse
/v3electionpb.Election/Observe LeaderRequest *LeaderResponse
/v3electionpb.Election/Resign ResignRequest ResignResponse

HealthCheckRequest: 1 service string
HealthCheckResponse: 1 status HealthCheckResponse.ServingStatus
HealthCheckResponse.ServingStatus = 0 UNKNOWN, 1 SERVING, 2 NOT_SERVING, 3 SERVICE_UNKNOWN
/grpc.health.v1.Health/Check HealthCheckRequest HealthCheckResponse
/grpc.health.v1.Health/Watch HealthCheckRequest *HealthCheckResponse
"""
_SCALARS: Final = {
    name: FieldDescriptorProto.Type.Value(f"TYPE_{name.upper()}")
    for name in ("bytes", "string", "bool", "int64", "uint64", "uint32")
}


class Method(NamedTuple):
    """One call: the classes of its messages, and which of them come in a stream."""

    request: Any
    answer: Any
    has_many_requests: bool
    has_many_answers: bool

    def decode(self, data: bytes) -> Any:
        """The request in these bytes. Raises ValueError."""
        try:
            return self.request.FromString(data)
        except DecodeError as error:
            raise ValueError(str(error)) from None


def _camel(name: str) -> str:
    """The name of a field in JSON."""
    return re.sub("_(.)", lambda found: found[1].upper(), name)


class _Schema:
    """The lines of the schema as the descriptors of one file."""

    def __init__(self, text: str) -> None:
        self.file = FileDescriptorProto(name="etcd", syntax="proto3")
        self.methods: dict[str, list[str]] = {}
        lines = [line for line in text.splitlines() if line]
        self._enums = {line.split(" = ")[0] for line in lines if " = " in line}
        self._made: dict[str, DescriptorProto] = {}
        for line in lines:
            if line.startswith("/"):
                path, *ends = line.split()
                self.methods[path] = ends
            elif " = " in line:
                self._add_enum(*line.split(" = "))
            else:
                name, _, fields = line.partition(":")
                self._made[name] = self.file.message_type.add(name=name)
                self._add_fields(self._made[name], fields)

    def _add_enum(self, name: str, values: str) -> None:
        owner, _, own = name.rpartition(".")
        enum = (self._made[owner] if owner else self.file).enum_type.add(name=own)
        for value in values.split(", "):
            number, label = value.split()
            enum.value.add(name=label, number=int(number))

    def _add_fields(self, message: DescriptorProto, fields: str) -> None:
        unions: dict[str, int] = {}
        for text in filter(None, fields.strip().split(", ")):
            number, name, kind, *union = text.split()
            field = message.field.add(name=name, number=int(number), json_name=_camel(name))
            is_list = kind.startswith("*")
            field.label = (
                FieldDescriptorProto.LABEL_REPEATED if is_list else FieldDescriptorProto.LABEL_OPTIONAL
            )
            kind = kind.removeprefix("*")
            if kind in _SCALARS:
                field.type = _SCALARS[kind]
            else:
                is_enum = kind in self._enums
                field.type = FieldDescriptorProto.TYPE_ENUM if is_enum else FieldDescriptorProto.TYPE_MESSAGE
                field.type_name = f".{kind}"
            for each in union:
                if each not in unions:
                    unions[each] = len(unions)
                    message.oneof_decl.add(name=each.removeprefix("|"))
                field.oneof_index = unions[each]


def _classes(file: FileDescriptorProto) -> dict[str, Any]:
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return {
        message.name: message_factory.GetMessageClass(pool.FindMessageTypeByName(message.name))
        for message in file.message_type
    }


def _method(request: str, answer: str) -> Method:
    classes = _CLASSES[request.removeprefix("*")], _CLASSES[answer.removeprefix("*")]
    return Method(*classes, request.startswith("*"), answer.startswith("*"))


_schema = _Schema(SCHEMA)
_CLASSES: Final = _classes(_schema.file)
globals().update(_CLASSES)
METHODS: Final = {path: _method(*ends) for path, ends in _schema.methods.items()}
"""By path."""


def __getattr__(name: str) -> Any:
    """Tells type checkers that the classes of the messages are here."""
    raise AttributeError(name)
