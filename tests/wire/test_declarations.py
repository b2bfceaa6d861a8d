"""Everything derived from an operation's declaration is correct, and each operation is fully implemented."""

import copy
import json
import pickle

import pytest

from danube_raft.kv.machine import Machine
from danube_raft.kv.restorer import restore
from danube_raft.kv.snapshot import encode
from danube_raft.kv.transaction import TxnDraft
from danube_raft.wire import client, codec
from danube_raft.wire.declarations import INTERNAL, OMITTED, WRITE, EmptyResult, Operation
from danube_raft.wire.key_operations import DeleteOp, PutOp, RangeOp
from danube_raft.wire.operations import OPERATIONS
from danube_raft.wire.transactions import STEPS, TXN, PutStep, TxnOp, parse_step
from tests.support.compatibility.compatibility_fixtures import interface_dirs, released_versions
from tests.support.compatibility.wire_samples import REQUESTS
from tests.support.kv.kv_driver import Driver

CLIENT_WRITES = [name for name, declaration in OPERATIONS.items() if declaration.kind == WRITE]
FIRST_ARGUMENT_COUNTS = {
    "request announce": 1,
    "request compact": 1,
    "request get": 2,
    "request lease_grant": 1,
    "request lease_time_to_live": 1,
    "request range": 9,
    "request read_txn": 3,
    "request user_set": 4,
    "request watch_poll": 8,
    "step range": 13,
}
"""The operations that had fewer arguments before the oldest recorded surface. Stored logs have these counts."""


def iter_subclasses(base):
    for subclass in base.__subclasses__():
        yield subclass
        yield from iter_subclasses(subclass)


def test_every_declared_class_is_registered_as_operation_or_txn_step():
    declared = {vars(cls).get("declaration") for cls in iter_subclasses(Operation)} - {None}
    unlisted_classes = declared - {*OPERATIONS.values(), *STEPS.values()}
    assert [declaration.name for declaration in unlisted_classes] == [], "name the class …Op, or add the step to STEPS"


def test_every_write_operation_and_txn_step_has_a_handler():
    writes = {name for name, declaration in OPERATIONS.items() if declaration.kind in (WRITE, INTERNAL)}
    assert writes == Machine._handlers.keys(), "add a handler to kv/machine.py"
    assert {*STEPS, TXN} == TxnDraft._handlers.keys(), "add a handler to kv/transaction.py"


def test_every_operation_has_sample_request_and_documents_its_result():
    assert OPERATIONS.keys() == REQUESTS.keys(), "add a sample to tests/support/compatibility/wire_samples.py"
    undescribed_names = [name for name, declaration in OPERATIONS.items() if not declaration.result_description]
    assert undescribed_names == [], 'end the docstring with "Result: …"'


@pytest.mark.parametrize(
    ("category", "declarations"), [("request", OPERATIONS), ("step", STEPS)], ids=["request", "step"]
)
def test_plain_operation_has_the_arguments_of_its_first_release(category, declarations):
    """An older node rejects a request with more arguments, and a replayed command with fewer would be invalid."""
    unchecked, problems = dict(declarations), []
    for directory in [path for path in interface_dirs() if path.name in released_versions()]:
        items = json.loads((directory / "surface.json").read_text())["client protocol"]
        for name in [name for name in unchecked if f"{category} {name}" in items]:
            declaration = unchecked.pop(name)
            recorded_count = sum(item.startswith(f"{category} {name}(") for item in items)
            released_count = FIRST_ARGUMENT_COUNTS.get(f"{category} {name}", recorded_count)
            values = tuple(0 if default is OMITTED else default for default in declaration.defaults)
            sent_count = len(declaration.parse(values).to_wire())
            if sent_count != released_count:
                problems.append(
                    f"{name} is sent with {sent_count} arguments, but was released with {released_count}: "
                    f"declare {declaration.operation_type.__name__} with "
                    f"added_arguments={declaration.max_arguments - released_count}"
                )
    assert len(unchecked) < len(declarations)
    if problems:
        pytest.fail("\n".join(problems), pytrace=False)


def test_new_default_arguments_are_still_omitted_after_msgpack_round_trip():
    """Older nodes reject these arguments, and `omit_defaults` compares them with their defaults by identity."""
    for declaration in (*OPERATIONS.values(), *STEPS.values()):
        original_count = declaration.max_arguments - declaration.added_arguments
        values = (None,) * original_count + codec.unpack(codec.pack(declaration.defaults[original_count:]))
        assert len(declaration.omit_defaults(values)) == original_count, declaration.name


@pytest.mark.parametrize("name", CLIENT_WRITES)
def test_state_changed_by_each_write_operation_survives_snapshot(name):
    """Covers the plain attributes of `Machine`, so a new replicated setting needs no test of its own for this."""
    driver = Driver()
    driver.result(name, *REQUESTS[name][0])
    restored = restore(encode(driver.machine))
    lost_attributes = [
        attribute
        for attribute, value in vars(driver.machine).items()
        if not attribute.startswith("_")
        and attribute != "applied_work"  # local to each node
        and isinstance(value, int | str | bytes | tuple | list | set | dict | None)
        and getattr(restored, attribute) != value
    ]
    assert lost_attributes == [], "add it to ClusterSection in kv/snapshot.py, and restore it in kv/restorer.py"


def test_operation_without_permissions_cannot_be_declared():
    with pytest.raises(AssertionError, match="must declare its permissions"):

        class UnguardedOp(Operation[EmptyResult], name="unguarded", kind=WRITE):
            pass


def test_positional_wire_arguments_are_parsed_into_named_fields():
    request = client.check((1, "range", 7, *[None] * 6, b"/p", 5, None, 9, True))
    op = client.parse_operation(request)
    assert type(op) is RangeOp
    assert op == RangeOp(prefix="/p", limit=5, revision=9, keys_only=True)


def test_encoding_omits_later_added_arguments_that_have_default_values():
    assert RangeOp("/p").to_wire() == ("/p", None, None, None, False, False, False, None, None)
    assert RangeOp("/p", watchable=True).to_wire()[-2:] == (False, True)
    assert PutOp("/a", b"v", lease=0).to_wire() == ("/a", b"v", False, 0)
    assert PutOp("/a", b"v").to_wire() == ("/a", b"v", False)
    assert PutOp("/a", b"v").to_wire(3) == ("/a", b"v", False)
    assert PutOp("/a", b"v", prev=0).to_wire(0) == ("/a", b"v", 0), "an invalid value must reach validation"
    assert type(PutOp("/a", b"v").to_wire()) is tuple


def test_txn_step_with_omitted_arguments_is_parsed_with_defaults():
    assert DeleteOp("/a").to_step(0) == ("delete", "/a")
    assert parse_step(("put", "/a", b"v")) == PutStep("/a", b"v", False, 0, keep_value=False, keep_lease=False)
    assert parse_step(("txn", (), ())).else_ == ()
    assert [argument.name for argument in TxnOp.declaration.arguments] == ["compare", "then", "else"]


def test_result_parser_accepts_results_of_older_and_newer_nodes():
    assert RangeOp.read_result(((), None, 7, 0)).total is None
    assert PutOp.read_result((7, 1, None, "a later field")) == (7, 1, None)


def test_operation_survives_copy_and_pickle():
    step = PutStep("/a", b"v", keep_lease=True)
    for duplicate in (copy.deepcopy(step), pickle.loads(pickle.dumps(step)), step._replace()):
        assert (type(duplicate), duplicate) == (PutStep, step)
