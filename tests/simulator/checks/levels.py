"""The log contains only commands that every member can apply.

Until the feature level rises, the log contains nothing that release 0.1.0 does not support. Such a node would treat the
command as invalid, and its state would diverge. The same holds for release 0.2.0 until level 3, and for release
0.3.0 until level 4.

The supported commands come from each release's compatibility fixture. The check does not use `wire/level_1.py`, which
enforces this rule in the product.
"""

import json
import re
from collections import defaultdict
from pathlib import Path

from danube_raft.wire.byte_key import has_prefix
from danube_raft.wire.commands import ARGUMENTS, NAME, unpack_batch
from danube_raft.wire.entry import KIND_BATCH
from tests.simulator.checks.facts import Violation

RISE = "raise_feature_level"
DATA = Path(__file__).parent.parent.parent / "data"
RESERVED = ("/counters/", "/users/")
WRITES_KEY = ("put", "put_with_ttl", "delete", "delete_prefix", "compare_and_swap", "lock")
INTEGER_MAX = 1 << 53


def check_levels(committed):
    """Returns the index at which the level rises, or 0 if it never does."""
    commands, steps = _counts("request"), _counts("step")
    for entry in committed:
        for command in unpack_batch(entry.payload) if entry.kind == KIND_BATCH else ():
            if command is None or not _is_known(command, commands, steps):
                raise Violation(f"a node of 0.1.0 cannot apply entry {entry.index}: {command}")
            if command[NAME] == RISE:
                return entry.index
    return 0


def check_level_2(committed):
    """Below level 3, the log has only operations, arguments and lease IDs that release 0.2.0 accepts."""
    commands = _counts("request", "0.2.0")
    for entry in committed:
        for command in unpack_batch(entry.payload) if entry.kind == KIND_BATCH else ():
            name, arguments = command[NAME], command[ARGUMENTS:]
            has_large_lease = name == "lease_grant" and max(arguments) >= 1 << 63
            if len(arguments) > commands.get(name, -1) or has_large_lease:
                raise Violation(f"a node of 0.2.0 cannot apply entry {entry.index}: {command}")
            if name == RISE and arguments[0] >= 3:
                return


def check_level_3(committed):
    """Below level 4, the log has only operations and arguments that release 0.3.0 accepts."""
    commands = _counts("request", "0.3.0")
    for entry in committed:
        for command in unpack_batch(entry.payload) if entry.kind == KIND_BATCH else ():
            name, arguments = command[NAME], command[ARGUMENTS:]
            if len(arguments) > commands.get(name, -1):
                raise Violation(f"a node of 0.3.0 cannot apply entry {entry.index}: {command}")
            if name == RISE and arguments[0] >= 4:
                return


def _counts(kind, release="0.1.0"):
    """The number of arguments that the release accepts, by operation name."""
    found = defaultdict(int)
    for name, what in json.loads((DATA / release / "surface.json").read_text())["client protocol"].items():
        match = re.match(rf"{kind} (\w+)", name)
        if match:
            found[match[1]] = max(found[match[1]], what.get("place", 0))
    return dict(found)


def _is_known(command, commands, steps):
    name, arguments = command[NAME], command[ARGUMENTS:]
    if len(arguments) != commands.get(name) or not _is_old(arguments):
        return False
    if name != "txn":
        return _is_free(name, *arguments)
    conditions, *branches = arguments
    taken = [step for branch in branches for step in branch]
    return all(len(condition) == 3 for condition in conditions) and all(
        len(step) - 1 <= steps.get(step[0], -1) and _is_free(*step) for step in taken
    )


def _is_free(name, *arguments):
    """Whether the command writes no reserved key."""
    return name not in WRITES_KEY or not has_prefix(arguments[0], RESERVED)


def _is_old(value):
    """Whether all keys are valid UTF-8 and all lease IDs are within the range of release 0.1.0."""
    if isinstance(value, tuple):
        return all(map(_is_old, value))
    return type(value) in (str, bytes, bool, type(None)) or (isinstance(value, int) and value <= INTEGER_MAX)
