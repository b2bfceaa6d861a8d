"""The exit codes of `danube-raft`.

0 success, 1 failure, 2 usage error, 3 not found, 4 no connection, no leader or authentication failure, 5 uncertain (a
write may have been applied), 130 interrupted by Ctrl-C. `watch` and `node start` exit with 0 on Ctrl-C, because that is
the normal way to stop them. Fatal errors have their own codes, starting at 10: see `danube_raft/errors.py`.
"""

from __future__ import annotations

from danube_raft import errors

SUCCESS = 0
FAILED = 1
USAGE = 2
NOT_FOUND = 3
NO_CONNECTION = 4
UNCERTAIN = 5
INTERRUPTED = 130
"""128 plus the number of SIGINT, as in a shell."""


def exit_code(error: errors.DanubeRaftError) -> int:
    """The exit code of an error."""
    if isinstance(error, errors.Fatal):
        return error.exit_code
    if isinstance(error, errors.NoConnection | errors.NoLeader | errors.NotLeader | errors.Unauthenticated):
        return NO_CONNECTION
    if isinstance(error, errors.InvalidArgument | errors.KeyEmpty):
        return USAGE
    return UNCERTAIN if isinstance(error, errors.Uncertain) else FAILED
