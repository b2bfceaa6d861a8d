"""The log contains only commands that every member can apply, and no client's write below the lowest level."""

from danube_raft.wire import features
from danube_raft.wire.commands import ARGUMENTS, NAME
from danube_raft.wire.entry import KIND_BATCH
from tests.simulator.checks.facts import Violation
from tests.support.kv.payloads import unpack_commands

COMMANDS_BELOW_MIN_LEVEL = ("digest", "digest_report", "raise_feature_level")
ARGUMENT_COUNTS_AT_LEVEL_9 = {"put": 4, "compare_and_swap": 4}
"""Release 0.11.0 requires the last argument, which later levels may omit."""


def check_feature_levels(committed_entries):
    level = features.BASE
    for entry in committed_entries:
        for command in unpack_commands(entry.payload) if entry.kind == KIND_BATCH else ():
            name, arguments = command[NAME], command[ARGUMENTS:]
            if level < features.MIN_FEATURE_LEVEL and name not in COMMANDS_BELOW_MIN_LEVEL:
                raise Violation(f"entry {entry.index} writes at feature level {level}: {command}")
            if level == 9 and len(arguments) < ARGUMENT_COUNTS_AT_LEVEL_9.get(name, 0):
                raise Violation(f"a node of 0.11.0 cannot apply entry {entry.index}: {command}")
            if name == "raise_feature_level":
                level = max(level, arguments[0])
