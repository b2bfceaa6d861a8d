"""Maps `DANUBE_RAFT_*` environment variables to settings, and detects misspelled variables.

Every setting has an environment variable, as does almost every command-line option. Other software uses the prefix too,
so an unknown variable is an error only if it misspells a name on which the reader depends: it has a typo, another usual
ending (`CLUSTER_KEY_PATH`), or a filler word (`INITIAL_SEED_NODES`). A variable that adds a word of its own
(`CONFIG_HASH`) names something else.

Kubernetes and Docker inject variables for each service or link whose name starts with `danube-raft`:
https://kubernetes.io/docs/concepts/services-networking/service/#environment-variables. They never count as misspelled,
and the name of a setting or an option must never collide with them.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Mapping

from danube_raft.config.settings import setting_descriptions
from danube_raft.errors import ConfigInvalid

PREFIX = "DANUBE_RAFT_"

MIN_TYPO_SIMILARITY = 0.8
"""Minimum similarity (0 to 1) to a known name at which an unknown variable counts as misspelled."""

_SYNONYMS_BY_ENDING = {
    "_file": ("", "_path", "_file_path", "_file_name", "_location"),
    "_dir": ("_path", "_dir_path", "_directory", "_folder"),
    "_nodes": (
        *("s", "_addrs", "_addresses", "_hosts", "_list", "_peers", "_servers", "_urls"),
        *("_node_addrs", "_node_addresses", "_node_list", "_nodes_list"),
    ),
    "_listen": ("_listen_addr", "_listen_address", "_listen_url", "_listen_urls"),
    "_advertise": ("_advertise_addr", "_advertise_address", "_advertise_url", "_advertise_urls"),
    "_bytes": ("",),
    "config": ("config_file", "config_path", "config_file_path", "config_yaml", "configuration"),
    "endpoints": (
        "endpoint_list",
        "endpoints_list",
        "endpoint_url",
        "endpoint_urls",
        "endpoints_url",
        "endpoints_urls",
    ),
}
"""Other usual ways to write the end of a name."""
_FILLER_WORDS = ("cluster", "initial", "node", "raft", "tls")
"""Words that a name may gain without naming something else."""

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
    CAS_KEEP_LEASE DELETE_IN_STEPS PUT_KEEP_LEASE
    """.split()  # noqa: SIM905 -- easier to read and to sort than 60 literals
)
"""Environment variables that the command line reads, or sets for its child processes."""

_SERVICE_PATTERN = re.compile(
    r"""(\w+_)?(
        SERVICE_HOST=.* | SERVICE_PORT(_\w+)?=.* | PORT_[0-9]+_(TCP|UDP|SCTP)\w*=.* | PORT=(tcp|udp|sctp)://.*
        | ENV_\w+=.* | NAME=/.*  # only Docker's links
    )""",
    re.VERBOSE | re.DOTALL,
)


def is_kubernetes_variable(name: str, value: str = "tcp://") -> bool:
    """Whether Kubernetes sets this variable for a service, or Docker for a link. `name` is what follows the prefix."""
    return bool(_SERVICE_PATTERN.fullmatch(f"{name}={value}"))


def setting_for_variable(variable: str) -> str | None:
    """Return the name of the setting that this environment variable specifies, if any."""
    name = variable.lower().removeprefix(PREFIX.lower())
    return name if len(name) < len(variable) and name in setting_descriptions() else None


def closest_name(name: str, candidates: Collection[str] = (), min_similarity: float = 0.6) -> str | None:
    """Return the name in `candidates` (by default, all settings) that is most similar to `name`, if any is similar."""
    from difflib import get_close_matches  # noqa: PLC0415 -- only mistakes need it

    return next(iter(get_close_matches(name.lower(), candidates or setting_descriptions(), 1, min_similarity)), None)


def find_unknown_variables(environment: Mapping[str, str]) -> dict[str, str | None]:
    """Return each `DANUBE_RAFT_*` variable that has no effect, with the lowercase name that it misspells, if any."""
    intended_names = {}
    for variable, value in sorted(environment.items()):
        name = variable.upper().removeprefix(PREFIX)
        is_known = setting_for_variable(variable) or variable.removeprefix(PREFIX) in CLI_VARIABLES
        if name != variable.upper() and not is_known and not is_kubernetes_variable(name, value):
            intended_names[variable] = _find_intended_name(name.lower().replace("-", "_"))
    return intended_names


def _list_known_names() -> list[str]:
    return [*sorted(map(str.lower, CLI_VARIABLES)), *setting_descriptions()]


def _list_spellings(name: str) -> list[str]:
    """Return the ways to write a known name, without underscores. `PREFIX` already ends with `RAFT_`."""
    spellings = [name, name.removeprefix("raft_")]
    for ending, synonyms in _SYNONYMS_BY_ENDING.items():
        if name.endswith(ending):
            spellings += [name.removesuffix(ending) + synonym for synonym in synonyms]
    return [spelling.replace("_", "") for spelling in spellings]


def _find_intended_name(name: str) -> str | None:
    known_names = _list_known_names()
    for known_name in known_names:
        if name.replace("_", "") in _list_spellings(known_name):
            return known_name

    words = name.split("_")
    for index, word in enumerate(words[:-1]):
        shorter_name = "_".join(words[:index] + words[index + 1 :])
        if word in _FILLER_WORDS and shorter_name in setting_descriptions():
            return shorter_name

    candidates = [known_name for known_name in known_names if known_name.count("_") >= name.count("_")]
    return closest_name(name, candidates, MIN_TYPO_SIMILARITY) if candidates else None


def describe_misspelling(variable: str, intended_name: str) -> str:
    """Return the error message for a result of `find_unknown_variables`."""
    return f"unknown environment variable {variable}: rename it to {PREFIX}{intended_name.upper()}, or unset it"


def unknown_variable_warnings(environment: Mapping[str, str]) -> list[str]:
    """Return a warning for each unknown variable, except for a misspelled setting, which `load` rejects."""
    warnings = []
    for variable, intended_name in find_unknown_variables(environment).items():
        if intended_name not in setting_descriptions():
            suggestion = intended_name or closest_name(variable[len(PREFIX) :], _list_known_names())
            hint = f"did you mean {PREFIX}{suggestion.upper()}?" if suggestion else "see danube-raft node start --help"
            warnings.append(f"environment variable {variable} has no effect because it matches no setting: {hint}")
    return warnings


def read_config_variable() -> str | None:
    """Return the configuration file in `DANUBE_RAFT_CONFIG`. Raises ConfigInvalid if that is empty or misspelled."""
    path = os.environ.get(f"{PREFIX}CONFIG")
    if path is None:
        for variable, intended_name in find_unknown_variables(os.environ).items():
            if intended_name == "config":
                raise ConfigInvalid(describe_misspelling(variable, intended_name))
    elif not path.strip():
        raise ConfigInvalid(f"environment variable {PREFIX}CONFIG is empty: specify a file, or unset it")
    return path
