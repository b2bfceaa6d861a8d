"""The output of `--help` and `--version`, in the forms that etcd's launchers parse.

envtest looks for a line that starts with a flag. kwok takes the first `Version: X.Y.Z`, and Kubespray searches for the
version that it expects.
"""

from __future__ import annotations

import platform
import textwrap

from danube_raft.version import ETCD_VERSION, __version__

from .flags import FLAGS, Flag, Treatment

USAGE = """\
Usage:

  danube-raft-etcd [flags]
    Start a danube-raft node with the flags of etcd 3.4 to 3.7.

  danube-raft-etcd --config-file PATH
    Start a node with etcd's configuration file.

  danube-raft-etcd --check[=CLIENT_CERT] [flags]
    Report whether a node would start in etcd's place, and change nothing. etcd may be running.
    Without flags and ETCD_* variables, it takes them from the running etcd. --data-dir selects one of several.
    CLIENT_CERT is a PEM file with the certificate of a client. Exits with 1 if there are obstacles.
    As for any boolean flag, --check=true means --check, and --check=false starts the node.

Each flag of etcd can also be specified in an environment variable, such as ETCD_DATA_DIR for --data-dir.
DANUBE_RAFT_* variables specify the node's own settings, and override the flags."""
TITLES = {
    Treatment.TRANSLATED: "Translated flags",
    Treatment.REJECTED: "Rejected flags",
    Treatment.IGNORED: "Ignored flags",
}
_GO_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}


def format_version() -> str:
    """Return etcd's four lines, and a fifth line that names the real program."""
    machine = platform.machine()
    return (
        f"etcd Version: {ETCD_VERSION}\n"
        "Git SHA: none\n"
        "Go Version: none\n"
        f"Go OS/Arch: linux/{_GO_ARCHITECTURES.get(machine, machine)}\n"
        f"This is not etcd, but danube-raft {__version__}, which implements etcd's flags and its v3 API."
    )


def format_help() -> str:
    """Return the usage and all flags."""
    lines = [USAGE]
    for treatment, title in TITLES.items():
        lines.append(f"\n{title}:")
        for flag in FLAGS.values():
            if flag.treatment is treatment:
                lines.append(f"  --{flag.name} {flag.type.placeholder}".rstrip())
                # A wrapped line must not start with a flag.
                description = describe_flag(flag).replace(" `--", "\0`--")
                wrapped_lines = textwrap.wrap(description, 100, break_on_hyphens=False)
                lines += ["    " + line.replace("`", "").replace("\0", " ") for line in wrapped_lines]
    return "\n".join(lines)


def describe_flag(flag: Flag) -> str:
    """Return the description of a flag, in Markdown."""
    if flag.current_name:
        return f"Former name of `--{flag.current_name}`."
    sentences = []
    if flag.setting:
        sentences.append(f"Sets `{flag.setting}`.")
    if flag.default not in ("", "0", "false"):
        sentences.append(f"Default value: `{flag.default}`.")
    if flag.note:
        sentences.append(flag.note)
    return " ".join(sentences)
