"""The permissions that requests and transaction steps need.

The cases are written as a client sends them, by position, and each key-like argument has a distinct value. A permission
that is computed from the wrong argument, or a reordered declaration, therefore fails here.
"""

import pytest

from danube_raft.wire import client
from danube_raft.wire.byte_key import ByteKey
from danube_raft.wire.declarations import Operation
from danube_raft.wire.operations import OPERATIONS
from danube_raft.wire.permissions import ADMIN, ANY_WRITE, READ, WRITE, RequiredPermission, shared_prefix
from danube_raft.wire.transactions import STEPS


def on_key(permission, key):
    return RequiredPermission(permission, key)


def on_prefix(permission, prefix, span=None):
    return RequiredPermission(permission, prefix, is_prefix=True, span=span)


READ_KEY, WRITE_KEY = on_key(READ, "/key"), on_key(WRITE, "/key")
START, END = SPAN = "/span/a", "/span/z"
READ_SPAN, WRITE_SPAN = on_prefix(READ, "/span/", SPAN), on_prefix(WRITE, "/span/", SPAN)

SHARED_CASES = [
    (("put", "/key", b"/value", False, 7), [WRITE_KEY]),
    (("put", "/key", b"/value", True, 0), [WRITE_KEY, READ_KEY]),
    (("delete", "/key"), [WRITE_KEY]),
    (("delete", "/key", True), [WRITE_KEY, READ_KEY]),
    (("delete_prefix", "/prefix"), [on_prefix(WRITE, "/prefix")]),
    (("allocate_id", "name", 7), [on_key(WRITE, "/counters/name")]),
    (("get", "/key"), [READ_KEY]),
]
STEP_CASES = [
    *SHARED_CASES,
    (("put", "/key", b"/value", False, 7, True, True), [WRITE_KEY]),
    (("delete_range", START), [on_prefix(WRITE, "", (START, None))]),
    (("delete_range", START, END), [WRITE_SPAN]),
    (("delete_range", START, END, True), [WRITE_SPAN, READ_SPAN]),
    (("range", "/prefix"), [on_prefix(READ, "/prefix", ("", None))]),
    (("range", "", 7, True, START, END, 9, "value"), [READ_SPAN]),
    (("range", "/span/m", 7, True, START, END), [on_prefix(READ, "/span/m", SPAN)]),
    (("txn", (("version", "/if", 1),), (("get", "/key"),), (("delete", "/key"),)),
     [on_key(READ, "/if"), READ_KEY, WRITE_KEY]),
]  # fmt: skip
REQUEST_CASES = [
    *SHARED_CASES,
    (("advance_counter", "name", 7), [on_key(WRITE, "/counters/name")]),
    (("put_with_ttl", "/key", b"/value", 7), [WRITE_KEY, READ_KEY]),
    (("compare_and_swap", "/key", b"/expected", b"/new"), [WRITE_KEY, READ_KEY]),
    (("lock", "/name", 7, 9, b"/value"), [on_prefix(WRITE, "/name/"), on_prefix(READ, "/name/")]),
    (("lock_waiter", "/name/", "/key"), [on_prefix(READ, "/name/")]),
    (("private_leases", (b"/a", b"/b")), [on_key(READ, "/a"), on_key(READ, "/b")]),
    (("lock_list", "/prefix"), [on_prefix(READ, "/prefix")]),
    (("range", "/prefix", 7, b"/token"), [on_prefix(READ, "/prefix", ("", None))]),
    (("range", "", 7, b"/token", 9, True, True, True, START, END), [READ_SPAN]),
    (("range", "/span/m", 7, b"/token", 9, True, True, True, START, END), [on_prefix(READ, "/span/m", SPAN)]),
    (("get_children", "/path", 7, b"/token"), [on_prefix(READ, "/path/")]),
    (("get_bulk", "/prefix", 7, b"/token"), [on_prefix(READ, "/prefix")]),
    (("txn", (("empty", "/if", True),), (("delete", "/key"),), (("get", "/key"),)),
     [on_prefix(READ, "/if"), WRITE_KEY, READ_KEY, RequiredPermission(ANY_WRITE)]),
    (("read_txn", (("value", "<", START, END, b"/expected"),), (("get", "/then"),), (("get", "/else"),)),
     [READ_SPAN, on_key(READ, "/then"), on_key(READ, "/else")]),
    (("watch", ("/first", "/second"), 7), [on_prefix(READ, "/first"), on_prefix(READ, "/second")]),
    (("watch_poll", "/prefix", 7), [on_prefix(READ, "/prefix")]),
    (("watch_key", "/key", 7), [READ_KEY]),
    (("watch_range", START, END, 7), [READ_SPAN]),
    (("user_list", "name"), []),
    (("user_list", ""), [RequiredPermission(ADMIN)]),
    (("role_list", "name"), []),
    (("role_list", ""), [RequiredPermission(ADMIN)]),
]  # fmt: skip


def required_permissions(name, *arguments):
    request = client.check((client.VERSION, name, 1, *[None] * 6, *arguments))
    return list(client.parse_operation(request).required_permissions())


@pytest.mark.parametrize(("call", "expected"), REQUEST_CASES, ids=[call[0] for call, _ in REQUEST_CASES])
def test_request_requires_permissions_on_the_keys_in_its_arguments(call, expected):
    assert required_permissions(*call) == expected


@pytest.mark.parametrize(("step", "expected"), STEP_CASES, ids=[step[0] for step, _ in STEP_CASES])
def test_txn_step_requires_permissions_on_the_keys_in_its_arguments(step, expected):
    assert required_permissions("txn", (), (step,)) == [*expected, RequiredPermission(ANY_WRITE)]


@pytest.mark.parametrize(("declarations", "cases"), [(OPERATIONS, REQUEST_CASES), (STEPS, STEP_CASES)])
def test_every_argument_dependent_permission_has_a_test_case(declarations, cases):
    dependent_names = {
        name
        for name, declaration in declarations.items()
        if declaration.operation_type.required_permissions is not Operation.required_permissions
    }
    assert dependent_names - {call[0] for call, _ in cases} == set()


@pytest.mark.parametrize(
    ("start", "end", "prefix"),
    [
        ("/t/", "/t0", "/t/"),
        ("/t/a", "/t/c", "/t/"),
        ("/a", "/b", "/a"),
        # The range between these two includes keys that are not UTF-8.
        ("/x\x7f", "/x\x80", "/x"),
        ("/é", "/ê", "/é"),
        ("/é", "/í", ByteKey(b"/\xc3")),
    ],
)
def test_shared_prefix_is_common_to_all_keys_in_range(start, end, prefix):
    assert shared_prefix(start, end) == prefix
