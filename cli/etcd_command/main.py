"""Runs `danube-raft-etcd`. It behaves the same under any name, such as a link called `etcd`.

As in etcd, the exit code is 2 for a malformed flag and 1 for an invalid configuration. Once the node starts, the exit
codes and the reactions to signals are those of `danube-raft node start`, except that a member that is removed while it
serves exits with 0 like etcd, so that `Restart=on-failure` leaves it stopped. A start that never serves is a failure.
"""

from __future__ import annotations

import logging
import os
import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from danube_raft.config.problems import Problems
from danube_raft.errors import ConfigInvalid, Fatal, RemovedFromCluster
from danube_raft.node.system import logs
from danube_raft.node.system.garbage_collection import defer_garbage_collection
from danube_raft.node.system.inherited import reset_inherited_state
from danube_raft.node.system.terminal import escape_for_terminal, protect_terminals

from .config_file import read_options_file
from .options import (
    CONFIG_FILE_VARIABLE,
    EtcdOptions,
    FlagSyntaxError,
    HelpRequested,
    apply_variables,
    parse_command_line,
)
from .topology import list_initial_member_urls
from .translation import build_config, draft_config, name_flags_in_error
from .usage import format_help, format_version
from .values import parse_bool

INVALID_CONFIGURATION = 1
INVALID_FLAG = 2
UNSUPPORTED_SUBCOMMANDS = ("gateway", "grpc-proxy")
STDERR_LOG_TARGETS = ("default", "stderr", "/dev/stderr", "systemd/journal")
STDOUT_LOG_TARGETS = ("stdout", "/dev/stdout")
CHECK_FLAG_PATTERN = re.compile(r"--?check(?:=(.*))?", re.DOTALL)

log = logging.getLogger("danube_raft.etcd_command")


def main() -> None:
    """Run the command and exit."""
    protect_terminals()
    reset_inherited_state()
    defer_garbage_collection()
    raise SystemExit(_run(sys.argv[1:]))


def _run(arguments: Sequence[str]) -> int:
    options = EtcdOptions()
    arguments, client_certificate = split_check_flag(arguments)
    try:
        if client_certificate is not None:
            return _check(arguments, client_certificate)
        options = read_options(arguments)
        if options["version"]:
            return _print_text(format_version())
        config = build_config(options)
        _redirect_log(options)
    except HelpRequested:
        return _print_text(format_help())
    except FlagSyntaxError as error:
        print(f"error: {error} (see --help)", file=sys.stderr)
        return INVALID_FLAG
    except Fatal as error:
        print(f"error: {name_flags_in_error(options, error.message)}", file=sys.stderr)
        return INVALID_CONFIGURATION

    logs.configure(config, "supervisor")
    for notice in options.notices:
        log.info("%s", notice)
    for warning in options.warnings:
        log.warning("%s", warning)

    from danube_raft.launch.start import run
    from danube_raft.node.supervisor.view import NodeView

    view = NodeView()
    exit_code = run(config, partial(name_flags_in_error, options), view, list_initial_member_urls(options))
    return 0 if exit_code == RemovedFromCluster.exit_code and view.has_served else exit_code


def split_check_flag(arguments: Sequence[str]) -> tuple[list[str], str | None]:
    """Return etcd's arguments, and the certificate of `--check`: empty if it names none, and None without a check."""
    values = [match[1] or "" for match in map(CHECK_FLAG_PATTERN.fullmatch, arguments) if match]
    etcd_arguments = [argument for argument in arguments if not CHECK_FLAG_PATTERN.fullmatch(argument)]
    if not values:
        return etcd_arguments, None
    try:
        is_check = parse_bool(values[-1])
    except ValueError:
        return etcd_arguments, values[-1]
    return etcd_arguments, "" if is_check else None


def _check(arguments: Sequence[str], client_certificate: str) -> int:
    """Print the findings of `--check`, and return the exit code. Raises HelpRequested."""
    from danube_raft.launch.swap_check import Findings

    from .check import check_options, choose_etcd, format_findings, volunteer_for_oom_killer

    volunteer_for_oom_killer()
    try:
        etcd = choose_etcd(arguments)
        if etcd:
            if client_certificate:
                # `adopt` changes the working directory.
                client_certificate = str(Path(client_certificate).absolute())
            arguments = etcd.adopt()
        options = read_options(arguments)
    except (FlagSyntaxError, Fatal) as error:
        findings = Findings(obstacles=[f"{error}. Nothing else can be checked until the flags can be read"])
    else:
        target = _choose_log_target(options)
        is_stream = target in (*STDOUT_LOG_TARGETS, *STDERR_LOG_TARGETS)
        findings = check_options(options, client_certificate, "" if is_stream else target, etcd)
    _print_text(format_findings(findings))
    return INVALID_CONFIGURATION if findings.obstacles else 0


def read_options(arguments: Sequence[str]) -> EtcdOptions:
    """Read the options from the sources that apply. Raises HelpRequested, FlagSyntaxError or ConfigInvalid."""
    if arguments and arguments[0] in UNSUPPORTED_SUBCOMMANDS:
        raise ConfigInvalid(f"the subcommand {arguments[0]} is not implemented: run it with the real etcd")
    problems = Problems()
    options = parse_command_line(arguments, problems)
    has_malformed_flags = bool(problems.messages)
    if not has_malformed_flags and options["version"]:
        return options

    with problems.guard():
        path = options["config-file"] or os.environ.get(CONFIG_FILE_VARIABLE)
        if path:
            options = read_options_file(Path(path), problems)
            options.notices.append(f"loaded {path}; as in etcd, other flags and ETCD_* variables are ignored")
        else:
            apply_variables(options, os.environ, problems)
        if problems.messages:
            # The start has failed. This finds the errors among the options that could be read.
            draft_config(options, problems)

    if has_malformed_flags:
        raise FlagSyntaxError(problems.describe())
    problems.raise_if_any()
    return options


def _print_text(text: str) -> int:
    # The reader of a pipe may have read enough, as `head` does.
    with suppress(BrokenPipeError), open(1, "w", closefd=False) as stdout:
        stdout.write(f"{escape_for_terminal(text) if stdout.isatty() else text}\n")
    return 0


def _choose_log_target(options: EtcdOptions) -> str:
    target, *other_targets = options["log-outputs"] or ("default",)
    if other_targets:
        options.warnings.append(f"{options.origin('log-outputs')} has several targets, and only {target} is used")
    return str(target)


def _redirect_log(options: EtcdOptions) -> None:
    """Point standard error, to which all processes of the node log, at the first log target. Raises ConfigInvalid."""
    origin = options.origin("log-outputs")
    target = _choose_log_target(options)
    if target in STDOUT_LOG_TARGETS:
        os.dup2(1, 2)
    elif target not in STDERR_LOG_TARGETS:
        try:
            descriptor = os.open(target, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
        except (OSError, ValueError) as error:
            raise ConfigInvalid(f"cannot open the log file of {origin}: {error}") from None
        os.dup2(descriptor, 2)
        os.close(descriptor)
