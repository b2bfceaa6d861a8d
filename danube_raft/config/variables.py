"""Maps `DANUBE_RAFT_*` environment variables to settings, and detects unrecognized variables.

Every setting has an environment variable, as does almost every command-line option. Kubernetes injects variables with
the same prefix for each service whose name starts with `danube-raft`:
https://kubernetes.io/docs/concepts/services-networking/service/#environment-variables. The name of a setting or an
option must never collide with such a variable.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping

from danube_raft.config.settings import setting_descriptions

PREFIX = "DANUBE_RAFT_"

CLI_VARIABLES = frozenset(
    """
    CONFIG ENDPOINTS KEY KEY_FILE OUTPUT PROGRESS TIMEOUT VERSION INSTALL_COMPLETION SHOW_COMPLETION
    EVENT EVENT_KEY EVENT_REVISION LOCK_KEY LOCK_TOKEN
    BENCH_AT BENCH_CLIENTS BENCH_CONNECTIONS BENCH_CONSISTENCY BENCH_KEEP BENCH_KEYS BENCH_TOTAL BENCH_VALUE_SIZE
    BENCH_WATCHERS CAS_ABSENT CAS_RAW CAS_REVISION CAS_TTL CLUSTER_START_ETCD DELETE_PREFIX DIGEST_WAIT ELECT_TTL
    ELECT_VALUE ELECT_WAIT GET_CONSISTENCY GET_COUNT GET_KEYS_ONLY GET_LIMIT GET_PREFIX GET_RAW GET_REVISION
    HISTORY_DELETES HISTORY_FROM_REVISION HISTORY_KEYS_ONLY HISTORY_LIMIT HISTORY_PREFIX HISTORY_SUMMARY
    IMPORT_EMPTY_VALUES IMPORT_FOLLOW IMPORT_LEASE_TTL KEY_SHOW_ZMQ LEASE_KEEP_ALIVE_ONCE LEASE_SHOW_KEYS LOCK_TTL
    LOCK_WAIT MEMBERS_ADD_LEARNER MEMBERS_ADD_REPLACES MEMBERS_DEMOTE_FORCE MEMBERS_HISTORY MEMBERS_REMOVE_FORCE
    NEXT_ID_COUNT NODE_RECOVER_SNAPSHOT NODE_RECOVER_YES PUT_LEASE PUT_PREV PUT_RAW PUT_TTL SNAPSHOT_SAVE_WAIT
    NODE_RECOVER_BUMP_REVISION NODE_RECOVER_SKIP_UNSUPPORTED ROLE_GRANT_FROM_KEY ROLE_GRANT_PREFIX ROLE_REVOKE_FROM_KEY
    ROLE_REVOKE_PREFIX USER_ADD_NO_KEY TOP_LIMIT TOP_ONCE TOP_SORT TXN_COMPARE_BYTES UI_NO_BROWSER USER_ADD_ADMIN
    USER_ADD_READ USER_ADD_WRITE USER_SET_ADMIN USER_SET_READ USER_SET_WRITE WATCH_COUNT WATCH_FROM_REVISION
    WATCH_KEYS_ONLY WATCH_LATEST WATCH_PREFIX WATCH_PREV WATCH_INITIAL WATCH_WAIT CAS_LEASE CAS_TEXT GET_TEXT PUT_TEXT
    """.split()  # noqa: SIM905 -- easier to read and to sort than 60 literals
)
"""Environment variables that the command line reads, or sets for its child processes."""

_KUBERNETES_SERVICE_PATTERN = re.compile(
    r"(.+_)?(SERVICE_HOST|SERVICE_PORT(_.+)?|PORT_[0-9]+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)"
)
_KUBERNETES_PORT_PATTERN = re.compile(r"(.+_)?PORT=(tcp|udp|sctp)://.*")


def is_kubernetes_variable(name: str, value: str = "tcp://") -> bool:
    """Whether Kubernetes sets this variable for a service. `name` is what follows the prefix."""
    return bool(_KUBERNETES_SERVICE_PATTERN.fullmatch(name) or _KUBERNETES_PORT_PATTERN.fullmatch(f"{name}={value}"))


def setting_for_variable(variable: str) -> str | None:
    """Return the name of the setting that this environment variable specifies, if any."""
    name = variable.lower().removeprefix(PREFIX.lower())
    return name if len(name) < len(variable) and name in setting_descriptions() else None


def closest_name(name: str, candidates: Collection[str] = (), min_similarity: float = 0.6) -> str | None:
    """Return the name in `candidates` (by default, all settings) that is most similar to `name`, if any is similar."""
    from difflib import get_close_matches  # noqa: PLC0415 -- only mistakes need it

    return next(iter(get_close_matches(name.lower(), candidates or setting_descriptions(), 1, min_similarity)), None)


def unknown_variable_warnings(environment: Mapping[str, str], min_similarity: float = 0.0) -> list[str]:
    """Return a warning for each unrecognized `DANUBE_RAFT_*` variable.

    If `min_similarity` is set, only variables that are at least that similar to a known name are reported.
    """
    known_names = [*setting_descriptions(), *map(str.lower, CLI_VARIABLES)]
    warnings = []
    for variable, value in sorted(environment.items()):
        name = variable.lower().removeprefix(PREFIX.lower())
        has_prefix = name != variable.lower()
        if not has_prefix or name in known_names or is_kubernetes_variable(name.upper(), value):
            continue

        suggestion = closest_name(name.replace("-", "_"), known_names, min_similarity or 0.6)
        hint = f"did you mean {PREFIX}{suggestion.upper()}?" if suggestion else "see danube-raft node start --help"
        if suggestion or not min_similarity:
            warnings.append(f"environment variable {variable} has no effect because it matches no setting: {hint}")
    return warnings
