"""Formats trace events for people: sender, receiver and the relevant fields of each message, without long payloads.

Lines are formatted only when they are printed, so formatting adds no cost to a run.
"""

from danube_raft.wire import codec
from danube_raft.wire.entry import Entry

BYTES_SHOWN = 24
ITEMS_SHOWN = 14


def describe_event(time, what, seen):
    """Format one line. `time` is in virtual microseconds, `what` is the traced event, and `seen` is its payload."""
    kind, *rest = what
    make = _LINES.get(kind)
    return f"{time / 1_000_000:12.6f} " + (make(rest, seen) if make else " ".join(map(str, what)))


def describe(value):
    if isinstance(value, Entry):
        return f"{value.index}@{value.term}"
    if isinstance(value, bytes):
        return repr(value) if len(value) <= BYTES_SHOWN else f"<{len(value)} bytes>"
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        fields = zip(value._fields, value, strict=True)
        return f"{type(value).__name__}({', '.join(f'{name} {describe(each)}' for name, each in fields)})"
    if isinstance(value, tuple | list):
        if value and all(isinstance(each, Entry) for each in value):
            terms = sorted({each.term for each in value})
            return f"{value[0].index}..{value[-1].index}@{','.join(map(str, terms))}"
        shown = ", ".join(describe(each) for each in value[:ITEMS_SHOWN])
        return f"[{shown}{', …' if len(value) > ITEMS_SHOWN else ''}]"
    return str(value)


def _peer(rest, seen):
    sender, receiver, _, _, taken = rest
    header, message = seen
    refused = "" if taken else "  (rejected by the link)"
    return f"node {sender} -> node {receiver}  term {header.term}  {describe(message)}{refused}"


def _local(rest, seen):
    node, sender, receiver, _ = rest
    return f"node {node} {sender} -> {receiver}  " + "  ".join(describe(message) for message in seen)


def _role(rest, _seen):
    node, role, term, leader = rest
    return f"node {node} is {role} of term {term}, its leader is {leader or 'unknown'}"


def _kill(rest, _seen):
    return f"node {rest[0]}: its {rest[1]} is killed"


def _client(_rest, seen):
    return f"ended: {seen}"


def _request(rest, seen):
    return f"{rest[1]} -> node {rest[0]}  {_body(seen)}"


def _answer(rest, seen):
    return f"node {rest[0]} -> {rest[1]}  {_body(seen)}"


def _body(body):
    return "  ".join(describe(message) for message in codec.unpack_stream(body))


def _node(text):
    return lambda rest, _seen: text.format(*rest)


_LINES = {
    "peer": _peer,
    "local": _local,
    "role": _role,
    "kill": _kill,
    "client": _client,
    "request": _request,
    "answer": _answer,
    "boot": _node("node {0} starts, boot {1}"),
    "crash": _node("node {0} crashes"),
    "open": _node("node {0} serves clients"),
    "fault": _node("FAULT {0} {1}"),
    "heal": _node("all faults end"),
    "state": _node("the state of all replicas is {0}"),
}
