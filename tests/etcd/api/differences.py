"""The differences from etcd that the comparisons tolerate, named as in docs/from-etcd/differences.md."""

from copy import deepcopy

from danube_raft.wire.limits import MAX_KEY_BYTES

UNKNOWN, INVALID_ARGUMENT, UNAVAILABLE = 2, 3, 14
SORT_FIELDS = ("key", "version", "create_revision", "mod_revision", "value")


def iter_operations(kind, request):
    """Yield the kind and the request of every operation in all branches."""
    yield kind, request
    for operation in (*request.get("success", ()), *request.get("failure", ())):
        for nested in operation.items():
            yield from iter_operations(*nested)


def _has_long_key(request):
    return any(
        kind in ("KV/Put", "request_put") and len(each["key"]) > MAX_KEY_BYTES
        for kind, each in iter_operations("KV/Put" if "key" in request else "", request)
    )


def _has_unknown_comparison(request):
    return any(
        compare.get("target", 0) not in range(5) or compare.get("result", 0) not in range(4)
        for _, each in iter_operations("", request)
        for compare in each.get("compare", ())
    )


def _has_hidden_duplicate(request):
    """etcd misses a put that is also deleted if the delete is unbounded, or is in a later nested transaction."""
    all_operations = list(iter_operations("", request))
    puts = [each["key"] for kind, each in all_operations if kind == "request_put"]
    deletes = [each for kind, each in all_operations if kind == "request_delete_range"]
    is_nested = sum(kind == "request_txn" for kind, _ in all_operations) > 1
    return any(
        each["key"] <= key and (end == b"\0" or (is_nested and key < end))
        for each in deletes
        for end in [each.get("range_end") or each["key"] + b"\0"]
        for key in puts
    )


REJECTIONS = {
    "Key size": ("request is too large", _has_long_key),
    "Unknown comparisons": ("invalid comparison", _has_unknown_comparison),
    "Duplicate keys": ("duplicate key", _has_hidden_duplicate),
}
"""Writes that only the port rejects, as (part of the error, predicate on the request). They must not be sent to etcd,
or the stores would diverge."""


def is_rejected_only_by_port(method, request, ours):
    return (
        method in ("KV/Put", "KV/Txn")
        and ours.get("code") == INVALID_ARGUMENT
        and any(text in ours["message"] and applies(request) for text, applies in REJECTIONS.values())
    )


def adapt_for_etcd(request):
    """Return the request with 0 for each negative revision in a transaction, which is how the port reads it."""
    request = deepcopy(request)
    for kind, operation in iter_operations("", request):
        if kind == "request_range" and operation.get("revision", 0) < 0:
            operation["revision"] = 0
    return request


def _mask_sort_ties(request, response):
    if (target := request.get("sort_target")) and int(response["count"]) > 12:
        response["kvs"] = [kv.get(SORT_FIELDS[target]) for kv in response["kvs"]]


def _mask_unordered_limit(request, response):
    if request.get("sort_target") and not request.get("sort_order") and response.get("more"):
        response["kvs"] = len(response["kvs"])


def _mask_key_lease(request, response):
    if request.get("keys_only"):
        for kv in response["kvs"]:
            kv.pop("lease", None)


RANGE_MASKS = {
    "Keys only": _mask_key_lease,
    "Sort ties": _mask_sort_ties,
    "Limit without an order": _mask_unordered_limit,
}
"""Functions that remove the tolerated differences from a range response."""


def _iter_ranges(request, response):
    """Yield the request and the response of every range that was executed."""
    if "kvs" in response:
        yield request, response
    branch = request.get("success" if response.get("succeeded") else "failure", ())
    for operation, result in zip(branch, response.get("responses", ()), strict=False):
        yield from _iter_ranges(*operation.values(), *result.values())


def _mask_differences(request, response):
    """Return a copy of the response without the tolerated differences."""
    response = deepcopy(response)
    for range_request, range_response in _iter_ranges(request, response):
        for mask in RANGE_MASKS.values():
            mask(range_request, range_response)
    return response


def _is_lock_error(method, ours, theirs):
    is_lock = method.startswith(("Lock/", "Election/"))
    return is_lock and theirs.get("code") == UNKNOWN and ours.get("message") == theirs["message"]


def _reports_another_error(ours, theirs):
    """The node checks leases last, so it may report another fault of the same request."""
    return theirs.get("message") == "etcdserver: requested lease not found" and any(
        text in ours.get("message", "") for text in ("key not found", "required revision")
    )


def is_tolerated(method, request, ours, theirs):
    """Whether two responses of a cluster with a quorum differ only as documented."""
    if method == "KV/Compact" and request["revision"] in (0, 1):
        return "header" in ours and "compacted" in theirs.get("message", "")
    if method == "KV/RangeStream" and request.get("sort_target"):
        # This is "Limit without an order" too: etcd limits and sorts each response of the stream.
        ours, theirs = (each | {"kvs": [], "more": False, "count": 0} for each in (ours, theirs))
    return (
        _is_lock_error(method, ours, theirs)
        or _reports_another_error(ours, theirs)
        or _mask_differences(request, ours) == _mask_differences(request, theirs)
    )


def _is_no_leader(response):
    return (response.get("code"), response.get("message")) == (UNAVAILABLE, "etcdserver: no leader")


def _has_timed_out(response):
    return response.get("message", "").startswith(("etcdserver: request timed out", "context deadline exceeded"))


NO_QUORUM = {
    "Errors without a quorum": lambda _, ours, theirs: _is_no_leader(ours) and _has_timed_out(theirs),
    "Errors in JSON streams": lambda _, ours, theirs: (
        _is_no_leader(ours.get("error", ours)) and _is_no_leader(theirs.get("error", {}))
    ),
    "Lease list": lambda name, ours, _: name == "leases" and _is_no_leader(ours),
    "Alarm list": lambda name, ours, theirs: name == "alarms" and "header" in ours and _has_timed_out(theirs),
    "gRPC health": lambda name, ours, _: name == "health watch" and ours == {"status": "NOT_SERVING"},
    "Readiness": lambda name, ours, theirs: (
        name == "/readyz" and str(ours) == str(theirs).replace("request timed out", "no leader")
    ),
}
"""Predicates on the name of a call and its two responses."""
COMMANDS = {
    "endpoint status": "Version and sizes",
    "downgrade": "Downgrade",
}
"""The differences of etcdctl commands, by command prefix."""
NAMES = {
    *REJECTIONS,
    *RANGE_MASKS,
    *NO_QUORUM,
    *COMMANDS.values(),
    "Lock errors",
    "Negative revisions",
    "Multiple errors",
    "Compaction at 0 or 1",
}
