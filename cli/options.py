"""The options that several commands share, and how a command opens the store.

`--endpoints`, `--key-file`, `--output` and `--timeout` may stand before or after the command: `danube-raft --output json get k`
and `danube-raft get k --output json` are the same. The option after the command wins, then the one before it, then the
environment variable, then the default. So only the options before the command read the variables: otherwise a variable
would win over an option. The client itself looks for a key if no option names its file.

A command has these options if it is decorated with `with_settings`. Its first argument is then the merged `Settings`.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from inspect import Parameter, signature
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import typer

from .exit_codes import USAGE
from .output import FORMATS, Format, warn

if TYPE_CHECKING:
    from danube_raft.client.aio.store import AsyncMetadataStore
    from danube_raft.client.sync.store import MetadataStore

CLIENT_PORT = 7750
"""The usual client port of a node, and that of the first node of `cluster start`."""
ENDPOINTS = f"127.0.0.1:{CLIENT_PORT}"
TIMEOUT = "5s"
ALIKE = 0.8
"""How much a variable without effect is like a known one if it is misspelt. 1 is the same."""


def plain_option(metavar: str | None, what: str, *flags: str, **facts: Any) -> Any:
    """An option that has no variable of its own."""
    return typer.Option(*flags, metavar=metavar, allow_from_autoenv=False, help=what, **facts)


def count_option(what: str) -> Any:
    """An option for a number above zero."""
    return typer.Option(metavar="N", min=1, help=what)


def time_option(what: str) -> Any:
    """An option for a time, as `duration_ms` reads it."""
    return typer.Option(metavar="TIME", help=what)


def file_argument(what: str) -> Any:
    """An argument that names a file, which must exist."""
    return typer.Argument(metavar="FILE", exists=True, dir_okay=False, help=what)


def timeout_option(default: str) -> Any:
    """The option `--timeout` with this default."""
    return plain_option("TIME", f"How long to wait for an answer: 500ms, 5s, 1m. [default: {default}]")


EndpointsOption = Annotated[
    str | None, plain_option("HOST:PORT,...", f"Client addresses of the nodes to ask. [default: {ENDPOINTS}]")
]
KeyFileOption = Annotated[
    str | None,
    plain_option("FILE", "File with your key; '' for none. [default: ~/.config/danube-raft/key]"),
]
OutputOption = Annotated[
    str | None, plain_option("simple|table|json", "Format of the output.", "--output", "-o")
]
TimeoutOption = Annotated[str | None, timeout_option(TIMEOUT)]


def unicode_of(argument: str) -> str:
    """The text of an argument that names or is something in the store.

    Python reads arguments in the encoding of the locale. But what this program has printed is UTF-8, and so is most other text.
    """
    try:
        return os.fsencode(argument).decode()
    except UnicodeError:
        return argument


def key_of(argument: str) -> str | bytes:
    """The key that an argument names: bytes if it is no valid UTF-8."""
    text = unicode_of(argument)
    try:
        text.encode()
    except UnicodeEncodeError:
        return os.fsencode(argument)
    return text


def variable_of(key: str | bytes) -> str:
    """A key for an environment variable, which Python writes in the encoding of the locale: so that the program gets the bytes of the key.

    No variable can hold a zero byte."""
    data = key.encode() if isinstance(key, str) else key
    return os.fsdecode(data.replace(b"\0", b"\\x00"))


KeyOrPrefix = Annotated[
    str, typer.Argument(metavar="KEY", help="The key; with --prefix, the prefix.", parser=key_of)
]
KeyArgument = Annotated[str, typer.Argument(metavar="KEY", help="The key.", parser=key_of)]
PrefixOption = Annotated[bool, typer.Option("--prefix", help="Match every key that begins with KEY.")]

KeysOnlyOption = Annotated[bool, typer.Option("--keys-only", help="Print the keys without their values.")]


class Consistency(StrEnum):
    """Values of --consistency."""

    SESSION = "session"
    LINEARIZABLE = "linearizable"
    STALE = "stale"


ConsistencyOption = Annotated[
    Consistency | None,
    typer.Option(
        "--consistency",
        metavar="session|linearizable|stale",
        case_sensitive=False,
        help="linearizable: the read sees every write that was acknowledged before it. session, stale: it sees what the "
        "answering node has applied, which may lag a little. [default: session]",
    ),
]


ADDRESS = "HOST:PORT"
SETTINGS = {
    "data_dir": ("DIR", "Directory for all data of the node."),
    "raft_listen": (ADDRESS, "Listen for the other nodes at this address."),
    "client_listen": (ADDRESS, "Listen for clients at this address."),
    "raft_advertise": (ADDRESS, "Address at which the other nodes reach this one."),
    "client_advertise": (ADDRESS, "Address at which clients reach this node."),
    "seed_nodes": (f"{ADDRESS},...", "Raft addresses of all nodes that form the cluster, this one included."),
    "join": (None, "Without a key and without data, join the cluster of the seed nodes at once."),
    "expect_data": (None, "Do not start on an empty data directory: its volume may not be mounted yet."),
    "cluster_key_file": ("FILE", "The cluster's key, the same on every node; turns on encryption."),
    "insecure": (None, "Without a key, listen on addresses other than loopback: everybody there may do everything."),
    "etcd_listen": (ADDRESS, "Serve etcd's clients here, over gRPC and JSON."),
    "etcd_advertise": (ADDRESS, "Address at which etcd's clients reach this node."),
    "health_listen": (ADDRESS, "Serve /health, /ready and /metrics here; empty: nowhere."),
    "log_level": ("debug|info|warning|error", "Least severe level that is logged."),
    "log_format": ("text|json", "Format of the log lines."),
}  # fmt: skip
"""The settings of a node that have an option: what stands for the value (None: it is a flag), and what it means."""

ConfigOption = Annotated[list[str] | None, plain_option("FILE", "YAML file with settings.")]


def setting_option(name: str) -> Any:
    """The option for a setting of the node. The configuration reads the variable, as it does for every setting."""
    metavar, what = SETTINGS[name]
    return plain_option(metavar, what, f"--{name.replace('_', '-')}")


UNITS_MS = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
"""If a unit ends with another one, it comes first."""


class Given(NamedTuple):
    """The shared options as far as they are given: before the command (or as environment variables), or after it."""

    endpoints: str | None = None
    output: str | None = None
    timeout: str | None = None
    key_file: str | None = None


@dataclass(frozen=True)
class Settings:
    """What one command uses, after all sources were merged."""

    endpoints: str
    output: Format | None
    timeout_ms: int
    key_file: str | None
    """None: the client looks at its variables, and then for the user's own file."""

    def format(self, default: Format = Format.SIMPLE) -> Format:
        """The format that the user chose, or else this default of the command."""
        return self.output or default

    def store(self, *, raw: bool = False) -> MetadataStore:
        """Open the store. Values are bytes, because the commands show what is stored. With `raw`, they are compared as bytes, too."""
        from danube_raft.client.sync.store import MetadataStore
        from danube_raft.client.value import JSON_TEXT

        return MetadataStore(
            self.endpoints, timeout_ms=self.timeout_ms, codec=JSON_TEXT, raw=raw, key_file=self.key_file
        )

    def async_store(self) -> AsyncMetadataStore:
        """The same for tasks. Call it where an event loop runs."""
        from danube_raft.client.aio.store import AsyncMetadataStore

        return AsyncMetadataStore(
            self.endpoints, timeout_ms=self.timeout_ms, raw=True, key_file=self.key_file
        )


def with_settings(
    *names: str, timeout: str = TIMEOUT
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Give a command the shared options `names` (by default all). It gets them merged, as its first argument.

    `timeout` is the default of --timeout. A group of commands may have them too: if one of its commands is named, the options
    are for that one, and the group's own function does not run.
    """
    shared: dict[str, Any] = {
        "endpoints": EndpointsOption,
        "output": OutputOption,
        "timeout": Annotated[str | None, timeout_option(timeout)],
        "key_file": KeyFileOption,
    }
    names = names or tuple(shared)

    def decorate(command: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(command)
        def run(ctx: typer.Context, **options: Any) -> None:
            root = ctx.find_root()
            after = {name: options.pop(name) for name in names}
            root.obj = root.obj._replace(
                **{name: value for name, value in after.items() if value is not None}
            )
            if ctx.invoked_subcommand is None:
                command(_checked(root.obj, timeout), **options)

        return _with_options(run, command, {name: shared[name] for name in names})

    return decorate


def with_node_settings(*names: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Give a command `--config` and the options of these settings. Its first argument has what was given, by name."""

    def decorate(command: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(command)
        def run(ctx: typer.Context, **options: Any) -> None:
            del ctx
            command({name: options.pop(name) for name in ("config", *names)}, **options)

        return _with_options(
            run, command, {"config": ConfigOption, **{name: _setting(name) for name in names}}
        )

    return decorate


def _setting(name: str) -> Any:
    """The type and the option of a setting."""
    metavar = SETTINGS[name][0]
    kind: Any = bool if metavar is None else list[str] if "," in metavar else str
    return Annotated[kind | None, setting_option(name)]


def _with_options(
    run: Callable[..., None], command: Callable[..., None], added: dict[str, Any]
) -> Callable[..., None]:
    """Declare what `run` takes: the context in place of the first argument of `command`, its other arguments, and the added options."""
    # Typer reads the options of a command from its signature.
    declared = signature(command, eval_str=True)
    first, *own = declared.parameters.values()
    parameters = [
        first.replace(name="ctx", annotation=typer.Context),
        *own,
        *(
            Parameter(name, Parameter.KEYWORD_ONLY, default=None, annotation=kind)
            for name, kind in added.items()
        ),
    ]
    run.__signature__ = declared.replace(parameters=parameters)  # type: ignore[attr-defined]
    # Typer looks here first. Annotations that are still text would be compiled twice more for each start.
    run.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
    return run


def _checked(given: Given, default_timeout: str) -> Settings:
    """The settings of a command. Raises typer.BadParameter."""
    output = given.output and given.output.strip().lower()
    if output is not None and output not in FORMATS:
        raise typer.BadParameter(f"--output {given.output!r}: expected simple, table or json")
    from danube_raft.client.core.call import TIMEOUT_MAX_MS

    timeout = given.timeout or default_timeout
    timeout_ms = duration_ms("--timeout", timeout)
    if timeout_ms > TIMEOUT_MAX_MS:
        raise typer.BadParameter(f"--timeout {timeout!r} is longer than {TIMEOUT_MAX_MS} ms")
    _warn_of_misspelt_variables()
    return Settings(
        given.endpoints or ENDPOINTS,
        None if output is None else FORMATS[output],
        timeout_ms,
        given.key_file,
    )


def _warn_of_misspelt_variables() -> None:
    """Without `DANUBE_RAFT_ENDPOINTS`, a command would go to a node on this host. Others may have variables of their own."""
    usual = {
        f"DANUBE_RAFT_{name}" for name in ("ENDPOINTS", "KEY", "KEY_FILE", "OUTPUT", "PROGRESS", "TIMEOUT")
    }
    others = {
        name: value
        for name, value in os.environ.items()
        if name.startswith("DANUBE_RAFT_") and name not in usual
    }
    if others:
        from danube_raft.config import unread_variables

        for text in unread_variables(others, ALIKE):
            warn(text)


def duration_ms(name: str, text: str) -> int:
    """Milliseconds of `500ms`, `32s`, `5m`, `1h`, `7d` or a number of seconds; raises typer.BadParameter."""
    number = text.strip().lower()
    unit = next((unit for unit in UNITS_MS if number.endswith(unit)), "")
    try:
        value = round(float(number.removesuffix(unit)) * UNITS_MS[unit or "s"])
    except (ValueError, OverflowError):
        value = 0
    if value < 1:
        raise typer.BadParameter(f"{name} {text!r}: expected a time above zero such as 500ms, 32s, 5m or 10")
    return value


def help_without_command(ctx: typer.Context) -> None:
    """If no command was named, show the help on stderr and end with the exit code of wrong usage."""
    if ctx.invoked_subcommand is None:
        print(ctx.get_help(), file=sys.stderr)
        raise typer.Exit(USAGE)


def command_group(name: str, what: str) -> typer.Typer:
    """A group that does nothing without one of its commands. `what` is its help."""
    return typer.Typer(
        name=name,
        help=what,
        callback=help_without_command,
        invoke_without_command=True,
        rich_markup_mode=None,
    )


def hide_variables(command: Any) -> Any:
    """Let the help of a command and of those below it leave out the variable of each option. The epilog of `danube-raft --help`
    says how they are named."""
    for parameter in command.params:
        parameter.show_envvar = False
    for each in getattr(command, "commands", {}).values():
        hide_variables(each)
    return command
