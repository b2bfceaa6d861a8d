"""The reference page of `danube-raft-etcd`, from its table of flags."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from danube_raft_cli.etcd_command.flags import FEATURE_GATES, FLAGS, Flag, Treatment
from danube_raft_cli.etcd_command.translation import FIXED_SETTINGS
from danube_raft_cli.etcd_command.usage import TITLES, describe_flag, format_version
from scripts.reference.markdown import render_code, render_table

INTRODUCTION = """\
`danube-raft-etcd` starts a node from the flags of etcd 3.4 to 3.7, and translates them to [settings](settings.md). It
works under any name, such as a link called `etcd`. The subcommands `gateway` and `grpc-proxy` are not implemented."""
SOURCES = """\
| Source | Rule |
|---|---|
| Flags | One or two dashes. A value follows `=` or a space, but a boolean's value only follows `=`. The last occurrence wins. |
| `ETCD_*` variables | `ETCD_DATA_DIR` specifies `--data-dir`. An empty variable counts as unset. A variable whose flag is also specified is an error. Unknown variables cause a warning. |
| `--config-file`, or `ETCD_CONFIG_FILE` | YAML or JSON that replaces all flags and `ETCD_*` variables. TLS flags belong in `client-transport-security` and `peer-transport-security`. Unknown keys cause a warning. |
| `DANUBE_RAFT_*` variables, and the file in `DANUBE_RAFT_CONFIG` | They specify the node's own settings, such as `backup_dir`, and override the translated flags. |

As in etcd, `--initial-cluster` must list `--name` with its advertised peer URLs only while the data directory holds no
member, and TLS flags apply only if a listen URL uses TLS."""  # noqa: E501 -- a table row is one line
EXIT_CODES = """\
The exit code is 2 for a malformed flag and 1 for an invalid configuration, as in etcd. A running node has
[its own exit codes](../build/command-line.md#exit-codes), and exits with 0 after SIGTERM or SIGINT. Like etcd, it
also exits with 0 if it is removed from its cluster while it serves. A member that was removed before its start exits
with 17.

`--version` prints etcd's four lines, followed by a line that names danube-raft and its version. The first line is:"""
EXPLANATIONS = {
    Treatment.TRANSLATED: "An error about a setting names the flag that determined it.",
    Treatment.REJECTED: "The command exits with the reason. An empty value and `false` are accepted.",
    Treatment.IGNORED: "Each of these flags is logged once at startup, without its value.",
}


def render_blocks() -> Iterator[str]:
    """The blocks of the page."""
    fixed_settings = ", ".join(f"`{name}: {_format_yaml(value)}`" for name, value in FIXED_SETTINGS.items())
    yield from ("# etcd flags reference", INTRODUCTION, "## Sources", SOURCES)
    yield f"The command always sets {fixed_settings}. Without peer TLS or a cluster key, it also sets `insecure: true`."
    yield from ("## Exit codes and version", EXIT_CODES, render_code(format_version().splitlines()[0]))
    for treatment, title in TITLES.items():
        names_by_description = defaultdict(list)
        for flag in FLAGS.values():
            if flag.treatment is treatment and not flag.current_name:
                names_by_description[describe_flag(flag)].append(_format_names(flag))
        rows = [(", ".join(names), description) for description, names in names_by_description.items()]
        yield from (f"## {title}", EXPLANATIONS[treatment], render_table(("Flag", "Description"), rows))
    yield from ("## Feature gates", "Every gate is ignored. As in etcd, an unknown gate is an error.")
    yield render_table(("Gate", "Reason"), [(f"`{gate}`", reason) for gate, reason in FEATURE_GATES.items()])


def _format_names(flag: Flag) -> str:
    former_names = [f" (or `--{other.name}`)" for other in FLAGS.values() if other.current_name == flag.name]
    return f"`--{flag.name}`{''.join(former_names)}"


def _format_yaml(value: object) -> str:
    return str(value).lower() or '""'
