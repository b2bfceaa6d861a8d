"""Finds violations of a release's compatibility guarantees.

A release guarantees its whole public surface (`surface.py`), as stored in `surface.json` in its compatibility fixture.
Later versions may add to it. Each removal or change is a breaking change, and is reported in one sentence.
"""

import re

_BOUNDS = {"lowest value": -1, "highest value": 1}
"""Widening a range is not a breaking change. The number is the direction in which the bound widens it."""


def find_breaking_changes(release, released, current):
    """One sentence for each guarantee of this release that is violated."""
    return [
        message
        for group, items in released.items()
        for message in _changes_in_group(release, items, current.get(group, {}))
    ]


def _changes_in_group(release, released, current):
    shifted_owners = set()
    for name, properties in released.items():
        owner = _owner(name)
        if name not in current:
            if owner == name or owner not in released or owner in current:
                yield f"`{name}` worked in {release}, and is gone"
            continue
        if current[name].get("required") and not properties.get("required"):
            yield f"`{name}` could be left out in {release}, and is required now"
        for property_name, old_value in properties.items():
            new_value = current[name].get(property_name)
            if property_name == "required" or _is_compatible(property_name, old_value, new_value):
                continue
            # One new leading argument shifts all later arguments.
            if property_name != "place" or owner not in shifted_owners:
                old_text, new_text = _text(old_value), _text(new_value)
                yield f"`{name}` had the {property_name} {old_text} in {release}, and has {new_text} now"
            if property_name == "place":
                shifted_owners.add(owner)
    for name, properties in current.items():
        if name not in released and properties.get("required") and _owner(name) in released:
            yield f"`{_owner(name)}` worked without `{name}` in {release}, and requires it now"


def _owner(name):
    """The thing that an argument, option, method or subcommand belongs to."""
    return re.sub(r"[ .(][^ .(]*$", "", name)


def _is_compatible(property_name, old_value, new_value):
    if old_value == new_value:
        return True
    if (property_name, old_value, new_value) == ("type", "integer", "text"):
        return True  # the argument accepts further notations
    if property_name in _BOUNDS:
        return new_value is None or (old_value is not None and (new_value - old_value) * _BOUNDS[property_name] > 0)
    return isinstance(old_value, list) and isinstance(new_value, list) and set(old_value) <= set(new_value)


def _text(value):
    if isinstance(value, list):
        return ", ".join(map(str, value)) or "nothing"
    return "none" if value is None else repr(value) if value == "" else str(value)
