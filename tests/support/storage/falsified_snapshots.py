"""Snapshots that are well-formed and match the entry in their name, but contain a state that no log produced."""

TRUE_VALUE = b'"right"'
FALSE_VALUE = b'"wrong"'
"""Has the same length as `TRUE_VALUE`, so that no size in a snapshot changes."""


def falsify(store):
    """Replace `TRUE_VALUE` with `FALSE_VALUE` in every snapshot of this directory.

    Returns the number of snapshots changed.
    """
    changed = 0
    for meta in store.list_snapshots().candidates:
        payload = b"".join(store.read(meta))
        if TRUE_VALUE not in payload:
            continue
        writer = store.writer(meta.index, meta.term, meta.chain)
        writer.write(payload.replace(TRUE_VALUE, FALSE_VALUE))
        assert writer.commit().sha256 != meta.sha256
        changed += 1
    return changed
