"""Formats trace events for people: sender, receiver and the relevant fields of each message, without long payloads.

Lines are formatted only when they are printed, so formatting adds no cost to a run.
"""

from danube_raft.wire import codec
from danube_raft.wire.entry import Entry

MAX_BYTES_SHOWN = 24
MAX_ITEMS_SHOWN = 14


def describe_event(time_us, event, payload):
    """Format one line.

    `time_us` is in virtual microseconds, `event` is the traced event, and `payload` is its payload.
    """
    kind, *details = event
    formatter = _FORMATTERS.get(kind)
    return f"{time_us / 1_000_000:12.6f} " + (formatter(details, payload) if formatter else " ".join(map(str, event)))


def describe(value):
    if isinstance(value, Entry):
        return f"{value.index}@{value.term}"
    if isinstance(value, bytes):
        return repr(value) if len(value) <= MAX_BYTES_SHOWN else f"<{len(value)} bytes>"
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        fields = zip(value._fields, value, strict=True)
        return f"{type(value).__name__}({', '.join(f'{name} {describe(item)}' for name, item in fields)})"
    if isinstance(value, tuple | list):
        if value and all(isinstance(item, Entry) for item in value):
            terms = sorted({item.term for item in value})
            return f"{value[0].index}..{value[-1].index}@{','.join(map(str, terms))}"
        items_text = ", ".join(describe(item) for item in value[:MAX_ITEMS_SHOWN])
        return f"[{items_text}{', …' if len(value) > MAX_ITEMS_SHOWN else ''}]"
    return str(value)


def _format_peer_message(details, payload):
    sender, receiver, _, _, was_accepted = details
    header, message = payload
    suffix = "" if was_accepted else "  (rejected by the link)"
    return f"node {sender} -> node {receiver}  term {header.term}  {describe(message)}{suffix}"


def _format_local_message(details, payload):
    node, sender, receiver, _ = details
    return f"node {node} {sender} -> {receiver}  " + "  ".join(describe(message) for message in payload)


def _format_role(details, _payload):
    node, role, term, leader = details
    return f"node {node} is {role} of term {term}, its leader is {leader or 'unknown'}"


def _format_kill(details, _payload):
    return f"node {details[0]}: its {details[1]} is killed"


def _format_completed_operation(_details, payload):
    return f"completed: {payload}"


def _format_request(details, payload):
    return f"{details[1]} -> node {details[0]}  {_format_body(payload)}"


def _format_response(details, payload):
    return f"node {details[0]} -> {details[1]}  {_format_body(payload)}"


def _format_body(body):
    return "  ".join(describe(message) for message in codec.unpack_stream(body))


def _template_formatter(template):
    return lambda details, _payload: template.format(*details)


_FORMATTERS = {
    "peer": _format_peer_message,
    "local": _format_local_message,
    "role": _format_role,
    "kill": _format_kill,
    "client": _format_completed_operation,
    "request": _format_request,
    "response": _format_response,
    "boot": _template_formatter("node {0} starts, boot {1}"),
    "crash": _template_formatter("node {0} crashes"),
    "open": _template_formatter("node {0} serves clients"),
    "fault": _template_formatter("FAULT {0} {1}"),
    "heal": _template_formatter("all faults heal"),
    "state": _template_formatter("the state of all replicas is {0}"),
}
