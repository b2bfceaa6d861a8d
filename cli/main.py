"""Defines the root command and reports errors. `command_table.py` lists the other commands.

Every error produces one line on stderr that starts with `error:`, and an exit code from `exit_codes.py`. A traceback is
a bug. To keep `--help` fast, typer is the only slow import here: each command imports its dependencies when it runs.

`_run` bypasses typer's error handling, which uses different exit codes (1 for a closed pipe) and prints multi-line
errors.
"""

from __future__ import annotations

import contextlib
import os
import sys
from typing import Annotated, Any

import typer
from typer.main import get_command

from danube_raft.errors import DanubeRaftError, NoConnection, code_name
from danube_raft.node.system.garbage_collection import defer_garbage_collection
from danube_raft.node.system.inherited import reset_inherited_state
from danube_raft.node.system.terminal import protect_terminals

from .command_table import prepare_parameters
from .consistency import suggest_stale_get
from .exit_codes import FAILED, INTERRUPTED, SUCCESS, USAGE, exit_code
from .options import (
    DataDirOption,
    EndpointsOption,
    GlobalOptions,
    KeyFileOption,
    OutputOption,
    TimeoutOption,
    require_subcommand,
)
from .output import configure_stdout_encoding, escape_controls
from .suggestions import OPTION_SUGGESTIONS
from .tasks import TaskGroup

NAME = "danube-raft"

CONTEXT_SETTINGS: dict[str, Any] = {"help_option_names": ["-h", "--help"], "auto_envvar_prefix": "DANUBE_RAFT"}

COMPLETION_VARIABLE = "_DANUBE_RAFT_COMPLETE"
"""The environment variable with which a shell requests completions."""

# UsageError, the base class of all usage errors. Some versions of typer import it from click and others vendor click,
# but none exports it.
_USAGE_ERROR_CLASS: type[Any] = typer.BadParameter.__mro__[1]

app = typer.Typer(
    name=NAME,
    cls=TaskGroup,
    epilog="Environment variables: DANUBE_RAFT_ENDPOINTS, DANUBE_RAFT_KEY_FILE, DANUBE_RAFT_OUTPUT and "
    "DANUBE_RAFT_TIMEOUT set the global options. For an option of one command, include the command name, as in "
    "DANUBE_RAFT_GET_LIMIT. Every node setting also has an environment variable, such as DANUBE_RAFT_DATA_DIR. "
    "DANUBE_RAFT_PROGRESS=off disables progress output.\n\nExit codes: 0 success, 1 failure, 2 usage error, 3 not "
    "found, 4 no connection, no leader or authentication failure, 5 uncertain (the write may have been applied).",
    context_settings=CONTEXT_SETTINGS,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
)


def _print_version(is_requested: bool) -> None:
    if is_requested:
        from danube_raft import __version__

        print(f"danube-raft {__version__}")
        raise typer.Exit


def _read_env_variable(name: str) -> str | None:
    """Return an environment variable without the quotes that `docker --env-file` keeps, or None if it is unset."""
    return os.environ[name].strip(" '\"") if name in os.environ else None


@app.callback(invoke_without_command=True)
def root(
    ctx: typer.Context,
    endpoints: EndpointsOption = None,
    data_dir: DataDirOption = None,
    output: OutputOption = None,
    timeout: TimeoutOption = None,
    key_file: KeyFileOption = None,
    version: Annotated[
        bool,
        typer.Option(
            "--version",
            callback=_print_version,
            is_eager=True,
            allow_from_autoenv=False,  # images often set DANUBE_RAFT_VERSION
            help="Print the version and exit.",
        ),
    ] = False,
) -> None:
    """danube-raft is a distributed key-value store for cluster metadata, replicated with Raft.

    Keys are usually paths, and values are JSON by default. To get started:

    \b
      danube-raft cluster start
      danube-raft put /topics/orders '{"partitions": 3}'
      danube-raft get /topics/ --prefix
      danube-raft ui
      danube-raft COMMAND --help
    """
    del version  # its callback has printed it
    ctx.obj = GlobalOptions(
        _read_env_variable("DANUBE_RAFT_ENDPOINTS"),
        output or _read_env_variable("DANUBE_RAFT_OUTPUT") or None,
        timeout or _read_env_variable("DANUBE_RAFT_TIMEOUT") or None,
        key_file,
    ).override({"endpoints": endpoints, "data_dir": data_dir})
    if data_dir is not None and ctx.invoked_subcommand == "cluster":
        raise typer.BadParameter("`cluster` does not use --data-dir")
    require_subcommand(ctx)


def print_error(text: str) -> None:
    """Print an error as one line on stderr, unless that is closed."""
    if sys.stderr is not None:
        with contextlib.suppress(OSError):
            print("error: " + escape_controls(" ".join(text.split())), file=sys.stderr, flush=True)


_MESSAGE_REPLACEMENTS = {
    "Input should be a valid integer, unable to parse string as an integer": "expected a whole number",
    "Input should be greater than or equal to": "expected at least",
}
"""Clearer replacements for pydantic's messages about numbers."""


def _format_usage_error(error: Any) -> str:
    """Format a usage error, with a pointer to the relevant help."""
    # typer validates values with pydantic, which adds this prefix to the message for an invalid choice.
    error.message = error.message.removeprefix("Value error, ")
    text = error.format_message().removeprefix("Invalid value: ")
    for original, replacement in _MESSAGE_REPLACEMENTS.items():
        text = text.replace(original, replacement)

    option = getattr(error, "option_name", "")
    if option in OPTION_SUGGESTIONS:
        text += f": use `{OPTION_SUGGESTIONS[option]}`"
    elif option.startswith("-") and not option.startswith("--"):
        text += f" (if {option} is a value, write `--` before the arguments)"
    if text.startswith("Got unexpected extra argument"):
        text += " (put a value that contains spaces in single quotes)"

    command = error.ctx.command_path if error.ctx is not None else NAME
    return f"{text.removesuffix('.')}; see {command} --help"


def _run(arguments: list[str]) -> int:
    if sys.stdout is None:
        print_error("standard output is closed")
        return FAILED

    command = get_command(app)
    prepare_parameters(command)
    if COMPLETION_VARIABLE in os.environ:
        command.main(arguments, NAME)  # prints the completions and exits

    try:
        with command.make_context(NAME, arguments) as context:
            context.command.invoke(context)
        sys.stdout.flush()
    except typer.Exit as exit_request:
        return exit_request.exit_code
    except _USAGE_ERROR_CLASS as error:
        print_error(_format_usage_error(error))
        return USAGE
    except DanubeRaftError as error:
        text = f"{code_name(type(error))}: {error.message}" if error.message else code_name(type(error))
        if isinstance(error, NoConnection) and not any(word.startswith("--data-dir") for word in arguments):
            text += "; to use other nodes, set --endpoints or DANUBE_RAFT_ENDPOINTS"
        print_error(suggest_stale_get(text))
        return exit_code(error)
    except KeyboardInterrupt:
        return INTERRUPTED
    return SUCCESS


def main(arguments: list[str] | None = None) -> None:
    """Run the command line and exit."""
    configure_stdout_encoding()
    protect_terminals()
    reset_inherited_state()
    defer_garbage_collection()

    try:
        code = _run(sys.argv[1:] if arguments is None else arguments)
    except BrokenPipeError:
        code = SUCCESS  # the reader of the pipe has read enough, as `head` does
    except OSError as error:
        print_error(": ".join(str(part) for part in (error.filename, error.strerror) if part) or str(error))
        code = FAILED

    try:
        if sys.stdout is not None:
            sys.stdout.flush()
    except OSError:
        # A broken stdout is replaced, so that Python does not report it at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    raise SystemExit(code)
