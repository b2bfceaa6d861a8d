"""Finds violations of a release's compatibility guarantees.

A release guarantees its whole public surface (`surface.py`), as stored in `surface.json` in its compatibility fixture.
Later versions may add to it. Each removal or change is a breaking change, and is reported in one sentence.
"""

import re

_BOUNDS = {"lowest value": -1, "highest value": 1}
"""Widening a range is not a breaking change. The number is the direction in which the bound widens it."""

RECORDED_BY_MISTAKE = {
    f"{name}.atexit"
    for name in (
        "AsyncLeadershipHandle",
        "Connection",
        "LeadershipHandle",
        "Lease",
        "Lock",
        "Mirror",
        "Watch",
    )
}
"""The fixtures of 0.2.0 and 0.3.0 list these names, but `atexit` was an attribute of each object's private finalizer."""


def breaks(release, promised, now):
    """One sentence for each guarantee of this release that is violated."""
    return [said for group, items in promised.items() for said in _broken(release, items, now.get(group, {}))]


def _broken(release, promised, now):
    moved = set()
    for name, facts in promised.items():
        owner = _owner(name)
        if name not in now:
            if name not in RECORDED_BY_MISTAKE and (owner == name or owner not in promised or owner in now):
                yield f"`{name}` worked in {release}, and is gone"
            continue
        if now[name].get("required") and not facts.get("required"):
            yield f"`{name}` could be left out in {release}, and is required now"
        for fact, was in facts.items():
            found = now[name].get(fact)
            if fact == "required" or _holds(fact, was, found):
                continue
            # One new leading argument shifts all later arguments.
            if fact != "place" or owner not in moved:
                yield f"`{name}` had the {fact} {_text(was)} in {release}, and has {_text(found)} now"
            if fact == "place":
                moved.add(owner)
    for name, facts in now.items():
        if name not in promised and facts.get("required") and _owner(name) in promised:
            yield f"`{_owner(name)}` worked without `{name}` in {release}, and requires it now"


def _owner(name):
    """The thing that an argument, option, method or subcommand belongs to."""
    return re.sub(r"[ .(][^ .(]*$", "", name)


def _holds(fact, was, found):
    if was == found:
        return True
    if fact in _BOUNDS:
        return found is None or (was is not None and (found - was) * _BOUNDS[fact] > 0)
    return isinstance(was, list) and isinstance(found, list) and set(was) <= set(found)


def _text(value):
    if isinstance(value, list):
        return ", ".join(map(str, value)) or "nothing"
    return "none" if value is None else repr(value) if value == "" else str(value)
