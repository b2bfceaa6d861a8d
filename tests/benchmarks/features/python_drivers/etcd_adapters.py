"""etcd through grpcio's synchronous stubs, and through aetcd.

aetcd has no method for limits, counts, old revisions or ranges of keys without values, so it uses its stubs for these.
Both use etcd's lock and election services, which need fewer writes than aetcd's own lock.
"""

import queue
from contextlib import asynccontextmanager

import aetcd
import grpc
from aetcd import rpc
from aetcd.utils import prefix_range_end
from calling import Adapter, AsyncioCaller
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

CHANNEL_OPTIONS = {"grpc.max_receive_message_length": -1}
BYTES = descriptor_pb2.FieldDescriptorProto.TYPE_BYTES
INT64 = descriptor_pb2.FieldDescriptorProto.TYPE_INT64


def declare_message(message_name, /, **field_types):
    """Declare a message that aetcd lacks. A nested message can be passed on as bytes."""
    file = descriptor_pb2.FileDescriptorProto(name=message_name, syntax="proto3")
    message = file.message_type.add(name=message_name)
    for number, (name, field_type) in enumerate(field_types.items(), start=1):
        message.field.add(name=name, number=number, type=field_type)
    descriptor = descriptor_pool.Default().AddSerializedFile(file.SerializeToString())
    return message_factory.GetMessageClass(descriptor.message_types_by_name[message_name])


# The lock and election services have the same layout. `owner` is a lock's key, or an election's leader.
AcquireRequest = declare_message("AcquireRequest", name=BYTES, lease=INT64, value=BYTES)
AcquireResponse = declare_message("AcquireResponse", header=BYTES, owner=BYTES)
ReleaseRequest = declare_message("ReleaseRequest", owner=BYTES)


def span_prefix(prefix):
    return {"key": prefix.encode(), "range_end": prefix_range_end(prefix.encode())}


def span_range(start, end):
    return {"key": start.encode(), "range_end": end.encode()}


class Grpcio(Adapter):
    def __init__(self, endpoint):
        self.endpoint = endpoint.removeprefix("http://")
        self.result = self.caller.result

    @asynccontextmanager
    async def connect(self):
        with grpc.insecure_channel(self.endpoint, list(CHANNEL_OPTIONS.items())) as channel:
            self._create_stubs(channel)
            yield

    def _create_stubs(self, channel):
        def bind(path, request_class):
            return channel.unary_unary(path, request_class.SerializeToString, AcquireResponse.FromString)

        self.kv = rpc.KVStub(channel)
        self.leases = rpc.LeaseStub(channel)
        self.watches = rpc.WatchStub(channel)
        self.cluster = rpc.ClusterStub(channel)
        self.maintenance = rpc.MaintenanceStub(channel)
        self.lock = bind("/v3lockpb.Lock/Lock", AcquireRequest)
        self.unlock = bind("/v3lockpb.Lock/Unlock", ReleaseRequest)
        self.campaign = bind("/v3electionpb.Election/Campaign", AcquireRequest)
        self.resign = bind("/v3electionpb.Election/Resign", ReleaseRequest)

    async def _range(self, **fields):
        return await self.result(self.kv.Range(rpc.RangeRequest(**fields)))

    async def _txn(self, steps, conditions=()):
        response = await self.result(self.kv.Txn(rpc.TxnRequest(compare=conditions, success=steps)))
        assert response.succeeded
        return response

    async def get(self, key, is_local):
        response = await self._range(key=key.encode(), serializable=is_local)
        return response.kvs[0].value

    async def put(self, key, value):
        response = await self.result(self.kv.Put(rpc.PutRequest(key=key.encode(), value=value)))
        return response.header.revision

    async def update(self, key, function):
        (record,) = (await self._range(key=key.encode())).kvs
        is_unchanged = rpc.Compare(key=record.key, target=rpc.Compare.MOD, mod_revision=record.mod_revision)
        put = rpc.PutRequest(key=record.key, value=function(record.value))
        await self._txn([rpc.RequestOp(request_put=put)], [is_unchanged])

    async def get_keys(self, keys):
        response = await self._txn([rpc.RequestOp(request_range=rpc.RangeRequest(key=key.encode())) for key in keys])
        return [result.response_range.kvs[0].value for result in response.responses]

    async def put_keys(self, keys, value, lease=0):
        puts = [rpc.PutRequest(key=key.encode(), value=value, lease=lease) for key in keys]
        response = await self._txn([rpc.RequestOp(request_put=put) for put in puts])
        return response.header.revision

    async def delete_prefix(self, prefix):
        response = await self.result(self.kv.DeleteRange(rpc.DeleteRangeRequest(**span_prefix(prefix))))
        return response.deleted

    async def list_values(self, start, end, revision=0):
        response = await self._range(**span_range(start, end), revision=revision)
        return [record.value for record in response.kvs]

    async def list_keys(self, start, end):
        response = await self._range(**span_range(start, end), keys_only=True)
        return [record.key for record in response.kvs]

    async def list_first_values(self, prefix, limit):
        response = await self._range(**span_prefix(prefix), limit=limit)
        return [record.value for record in response.kvs]

    async def count(self, prefix):
        response = await self._range(**span_prefix(prefix), count_only=True)
        return response.count

    async def read_pages(self, prefix, end, page_size, page_count):
        values = []
        start = prefix.encode()
        revision = 0
        for _ in range(page_count):
            page = await self._range(key=start, range_end=end.encode(), limit=page_size, revision=revision)
            values += [record.value for record in page.kvs]
            start = page.kvs[-1].key + b"\0"
            revision = revision or page.header.revision
        return values

    async def grant(self, ttl_s):
        response = await self.result(self.leases.LeaseGrant(rpc.LeaseGrantRequest(TTL=ttl_s)))
        return response.ID

    async def revoke(self, lease):
        await self.result(self.leases.LeaseRevoke(rpc.LeaseRevokeRequest(ID=lease)))

    def _open_stream(self, stack, method):
        """Return a function that sends a request, and the iterator of the responses."""
        requests = queue.SimpleQueue()
        responses = method(iter(requests.get, None))
        stack.callback(responses.cancel)
        stack.callback(requests.put, None)
        return requests.put, responses

    async def open_renewals(self, stack, lease):
        async def renew():
            send(rpc.LeaseKeepAliveRequest(ID=lease))
            return next(responses).TTL

        send, responses = self._open_stream(stack, self.leases.LeaseKeepAlive)
        return renew

    async def lock_and_release(self, name, lease):
        response = await self.result(self.lock(AcquireRequest(name=name.encode(), lease=lease)))
        await self.result(self.unlock(ReleaseRequest(owner=response.owner)))

    async def campaign_and_resign(self, name, lease, value):
        response = await self.result(self.campaign(AcquireRequest(name=name.encode(), lease=lease, value=value)))
        await self.result(self.resign(ReleaseRequest(owner=response.owner)))

    def _watch(self, stack, requests):
        """Create the watches in one stream, each after the one before, and return the iterator of their events."""
        send, responses = self._open_stream(stack, self.watches.Watch)
        for request in requests:
            send(rpc.WatchRequest(create_request=request))
            assert next(responses).created
        return (event.kv for response in responses for event in response.events)

    async def watch_keys(self, stack, keys):
        async def receive_revisions():
            return [next(events).mod_revision for _ in keys]

        events = self._watch(stack, [rpc.WatchCreateRequest(key=key.encode()) for key in keys])
        return receive_revisions

    async def _watch_prefix(self, stack, prefix, revision):
        return self._watch(stack, [rpc.WatchCreateRequest(**span_prefix(prefix), start_revision=revision)])

    async def read_events(self, stack, prefix, revision, count):
        events = await self._watch_prefix(stack, prefix, revision)
        return [next(events).value for _ in range(count)]

    async def mirror(self, stack, prefix):
        async def wait_for_copy(revision):
            record = await self._next_record(events)
            assert record.mod_revision == revision
            copy[record.key] = record
            return copy

        records, revision = await self._list_prefix(prefix)
        events = await self._watch_prefix(stack, prefix, revision + 1)
        copy = {record.key: record for record in records}
        return wait_for_copy

    async def _list_prefix(self, prefix):
        response = await self._range(**span_prefix(prefix))
        return response.kvs, response.header.revision

    async def _next_record(self, events):
        return next(events)

    async def count_members(self):
        response = await self.result(self.cluster.MemberList(rpc.MemberListRequest()))
        return len(response.members)

    async def has_leader(self):
        response = await self.result(self.maintenance.Status(rpc.StatusRequest()))
        return bool(response.leader)


class Aetcd(Grpcio):
    caller = AsyncioCaller()

    @asynccontextmanager
    async def connect(self):
        host, port = self.endpoint.split(":")
        async with aetcd.Client(host, int(port), options=CHANNEL_OPTIONS) as self.client:
            self._create_stubs(self.client.channel)
            yield

    async def get(self, key, is_local):
        record = await self.client.get(key.encode(), serializable=is_local)
        return record.value

    async def put(self, key, value):
        response = await self.client.put(key.encode(), value)
        return response.header.revision

    async def get_keys(self, keys):
        _, results = await self.client.transaction([], [self.client.transactions.get(key.encode()) for key in keys], [])
        return [value for ((value, _record),) in results]

    async def put_keys(self, keys, value, lease=None):
        puts = [self.client.transactions.put(key.encode(), value, lease=lease) for key in keys]
        _, results = await self.client.transaction([], puts, [])
        return results[0].response_put.header.revision

    async def list_values(self, start, end, revision=0):
        if revision:
            return await super().list_values(start, end, revision)
        return [record.value for record in await self.client.get_range(start.encode(), end.encode())]

    async def open_renewals(self, _stack, lease):
        async def renew():
            response = await self.client.refresh_lease(lease)
            return response.TTL

        return renew

    async def watch_keys(self, stack, keys):
        async def establish(key):
            watch = await self.client.watch(key.encode())
            stack.push_async_callback(watch.cancel)
            return aiter(watch)

        async def receive_revisions():
            return [(await anext(watch)).kv.mod_revision for watch in watches]

        watches = [await establish(key) for key in keys]  # aetcd creates one watch at a time
        return receive_revisions

    async def _watch_prefix(self, stack, prefix, revision):
        watch = await self.client.watch_prefix(prefix.encode(), start_revision=revision)
        stack.push_async_callback(watch.cancel)
        return aiter(watch)

    async def read_events(self, stack, prefix, revision, count):
        events = await self._watch_prefix(stack, prefix, revision)
        return [(await anext(events)).kv.value for _ in range(count)]

    async def _list_prefix(self, prefix):
        records = await self.client.get_prefix(prefix.encode())
        return records, records.header.revision

    async def _next_record(self, events):
        event = await anext(events)
        return event.kv
