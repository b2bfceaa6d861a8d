"""Options that several commands share, and the construction of the client from them.

`--endpoints`, `--data-dir`, `--key-file`, `--output` and `--timeout` are accepted before or after the command:
`danube-raft --output json get k` equals `danube-raft get k --output json`. The order of precedence is the option after
the command, the option before it, the environment variable, and the default. Only the options before the command read
the environment, because a variable would otherwise override an explicit option. Without `--key-file`, the client looks
for an access key itself. `--data-dir` replaces `--endpoints`. It has no environment variable, because
`DANUBE_RAFT_DATA_DIR` is a node's.

A command decorated with `with_settings` has these options and receives the merged `Settings` as its first argument.
A command decorated with `with_node_settings` has `--config`, `--set` and flags for the settings of a node.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
import sys
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from enum import StrEnum
from inspect import Parameter, signature
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import typer

from danube_raft.errors import InvalidArgument
from danube_raft.wire import client as wire

from .exit_codes import USAGE
from .output import Format, warn

if TYPE_CHECKING:
    from danube_raft.client.aio.store import AsyncMetadataStore
    from danube_raft.client.sync.store import MetadataStore

CLIENT_PORT = 7750
"""The default client port of a node, which the first node of `cluster start` also uses."""
DEFAULT_ENDPOINTS = f"127.0.0.1:{CLIENT_PORT}"
DEFAULT_TIMEOUT = "5s"
MAX_DNS_WAIT_S = 15
"""The default timeout starts after DNS has responded, because each dead name server delays a lookup by about 5 s."""


def option_without_env(metavar: str | None, help_text: str, *flags: str, **kwargs: Any) -> Any:
    """An option without an environment variable."""
    return typer.Option(*flags, metavar=metavar, allow_from_autoenv=False, help=help_text, **kwargs)


def count_option(help_text: str) -> Any:
    """An option for a positive integer."""
    return typer.Option(metavar="N", min=1, help=help_text)


def duration_option(help_text: str) -> Any:
    """An option for a duration, to be parsed with `parse_duration_ms`."""
    return typer.Option(metavar="TIME", help=help_text)


def file_argument(help_text: str) -> Any:
    """An argument that names a file, which must exist. The command explains why it cannot read the file."""
    return typer.Argument(metavar="FILE", exists=True, dir_okay=False, readable=False, help=help_text)


def timeout_option(default: str) -> Any:
    """The option `--timeout` with this default."""
    return option_without_env("TIME", f"Time to wait for a response, such as 500ms, 5s or 1m. [default: {default}]")


EndpointsOption = Annotated[
    str | None,
    option_without_env("HOST:PORT,...", f"Client addresses of the nodes. [default: {DEFAULT_ENDPOINTS}]"),
]
DataDirOption = Annotated[
    str | None,
    option_without_env(
        "DIR",
        "Connect as an admin to the node that runs on this data directory, instead of to --endpoints. The node must "
        "have been started with etcd's flags or with --client-listen local.",
        "--data-dir",
    ),
]
KeyFileOption = Annotated[
    str | None,
    option_without_env(
        "FILE", "File that contains your access key, or '' to use none. [default: ~/.config/danube-raft/key]"
    ),
]
OutputOption = Annotated[str | None, option_without_env("simple|table|json", "Output format.", "--output", "-o")]
TimeoutOption = Annotated[str | None, timeout_option(DEFAULT_TIMEOUT)]


def parse_text_argument(argument: str) -> str:
    """Decode an argument that is a name or a value in the store, as UTF-8 if possible.

    Python decodes arguments with the locale's encoding, but the output of this tool and most other text is UTF-8.
    """
    try:
        return os.fsencode(argument).decode()
    except UnicodeError:
        return argument


def parse_key_argument(argument: str) -> str | bytes:
    """Convert an argument to a key: text if it is valid UTF-8, and bytes otherwise."""
    text = parse_text_argument(argument)
    try:
        text.encode()
    except UnicodeEncodeError:
        return os.fsencode(argument)
    return text


def read_stdin() -> bytes:
    """All of standard input. Raises typer.BadParameter if it is closed."""
    if sys.stdin is None:
        raise typer.BadParameter("standard input is closed")
    return sys.stdin.buffer.read()


def key_to_env_value(key: str | bytes) -> str:
    """Convert a key to the value of an environment variable, so that the child process receives the key's bytes.

    Python encodes the environment with the locale's encoding. NUL bytes are escaped, because no variable can hold them.
    """
    data = key.encode() if isinstance(key, str) else key
    return os.fsdecode(data.replace(b"\0", b"\\x00"))


KeyOrPrefix = Annotated[
    str, typer.Argument(metavar="KEY", help="The key, or the prefix if --prefix is given.", parser=parse_key_argument)
]
KeyArgument = Annotated[str, typer.Argument(metavar="KEY", help="The key.", parser=parse_key_argument)]
PrefixOption = Annotated[bool, typer.Option("--prefix", help="Match every key that starts with KEY.")]

KeysOnlyOption = Annotated[bool, typer.Option("--keys-only", help="Print the keys without their values.")]


class Consistency(StrEnum):
    """Values of --consistency."""

    LINEARIZABLE = "linearizable"
    SESSION = "session"
    STALE = "stale"


ConsistencyOption = Annotated[
    Consistency | None,
    typer.Option(
        "--consistency",
        metavar="linearizable|session|stale",
        case_sensitive=False,
        help="Consistency level. A linearizable read reflects every write acknowledged before it, and needs a "
        "quorum. Session and stale reads return the state of the responding node, which may lag. "
        "[default: linearizable]",
    ),
]


ADDRESS_METAVAR = "HOST:PORT"
SETTING_FLAGS = {
    "data_dir": ("DIR", "Directory that holds all data of the node. [default: ./danube-data]"),
    "raft_listen": (
        ADDRESS_METAVAR,
        "Address on which to listen for other nodes, or several separated by commas. [default: 127.0.0.1:7650]",
    ),
    "client_listen": (
        ADDRESS_METAVAR,
        (
            "Address on which to listen for clients, or local for only a Unix socket in the data directory. "
            "[default: 127.0.0.1:7750]"
        ),
    ),
    "raft_advertise": (ADDRESS_METAVAR, "Address that other nodes use to reach this node. [default: as --raft-listen]"),
    "client_advertise": (ADDRESS_METAVAR, "Address that clients use to reach this node. [default: as --client-listen]"),
    "seed_nodes": (
        f"{ADDRESS_METAVAR},...",
        "Raft addresses of all nodes that bootstrap the cluster, including this node. [default: a single-node cluster]",
    ),
    "join": (
        None,
        (
            "Join the cluster of the seed nodes automatically if the data directory is empty. Has no effect with a "
            "cluster key."
        ),
    ),
    "expect_data": (None, "Fail if the data directory is empty, for example because its volume is not mounted yet."),
    "cluster_key_file": (
        "FILE",
        "File that contains the cluster key, which is the same on every node. Enables authentication and encryption.",
    ),
    "insecure": (
        None,
        "Allow non-loopback addresses without a cluster key. Anyone who can reach the node has full access.",
    ),
    "etcd_listen": (
        ADDRESS_METAVAR,
        "Address on which to serve the etcd v3 API, over gRPC and JSON. [default: disabled]",
    ),
    "etcd_advertise": (
        ADDRESS_METAVAR,
        "Address that etcd clients use to reach this node. [default: as --etcd-listen]",
    ),
    "health_listen": (
        ADDRESS_METAVAR,
        "Address on which to serve /health, /ready and /metrics, or '' to disable them. [default: 127.0.0.1:7850]",
    ),
    "log_level": ("debug|info|warning|error", "Minimum severity of logged messages. [default: info]"),
    "log_format": ("text|json", "Log format. [default: text]"),
}
"""The node settings that have a dedicated flag, each with its metavar (None for a boolean flag) and its help.

The help repeats the defaults of `Config`, which is too slow to import for `--help`. A test compares them."""

ConfigOption = Annotated[
    str | None, option_without_env("FILE", "YAML configuration file of the node, or of a Danube broker.")
]
SetOption = Annotated[
    list[str] | None,
    option_without_env("NAME=VALUE", "Specify a node setting, such as slow_request_ms=2s. Can be repeated.", "--set"),
]

_SECRET_PATTERN = re.compile(r"danube-(cluster|user):[\w-]{20}")
"""Matches the content of a key file, but not a host that has such a name."""


def parse_assignments(assignments: Sequence[str] | None, flag_names: Collection[str]) -> dict[str, str]:
    """Split the arguments of `--set` into setting names and values. `load` validates both.

    `flag_names` are the settings that were given with their dedicated flags. Raises typer.BadParameter, which never
    quotes anything but a name, because a malformed argument may be a secret.
    """
    from danube_raft.config.file import normalize_setting_name

    settings: dict[str, str] = {}
    for text in assignments or ():
        if _SECRET_PATTERN.search(text):
            raise typer.BadParameter(
                "--set does not accept a cluster key or an access key: pass the path of its file instead"
            )
        raw_name, separator, value = text.partition("=")
        name = normalize_setting_name(raw_name)
        if not separator or not name.isidentifier():
            raise typer.BadParameter("--set expects NAME=VALUE, such as slow_request_ms=2s")
        if name in flag_names:
            raise typer.BadParameter(f"--set {name} conflicts with --{name.replace('_', '-')}: use only one")
        if name in settings:
            raise typer.BadParameter(f"--set {name} is given more than once")
        settings[name] = value
    return settings


def setting_option(name: str) -> Any:
    """The dedicated flag of a node setting. Its environment variable is read by `load`, as for every setting."""
    metavar, help_text = SETTING_FLAGS[name]
    return option_without_env(metavar, help_text, f"--{name.replace('_', '-')}")


class GlobalOptions(NamedTuple):
    """The shared options that were specified: before the command, in the environment, or after the command."""

    endpoints: str | None = None
    output: str | None = None
    timeout: str | None = None
    key_file: str | None = None
    data_dir: str | None = None

    def override(self, options: dict[str, str | None]) -> GlobalOptions:
        """Apply the options of the next level of precedence. Raises typer.BadParameter."""
        options = {name: value for name, value in options.items() if value is not None}
        if "endpoints" in options and "data_dir" in options:
            raise typer.BadParameter("--data-dir and --endpoints are mutually exclusive")
        if "endpoints" in options:
            options["data_dir"] = None
        return self._replace(**options)


@dataclass(frozen=True)
class Settings:
    """The shared options of one command, merged from all sources."""

    endpoints: str
    output: Format | None
    timeout_ms: int
    key_file: str | None
    """If None, the client checks its environment variables and then the user's default key file."""
    is_timeout_specified: bool = False

    def format(self, default: Format = Format.SIMPLE) -> Format:
        """Return the format that the user selected, or else the command's `default`."""
        return self.output or default

    def store(self, *, raw: bool = False, consistency: wire.Consistency = wire.LINEARIZABLE) -> MetadataStore:
        """Open a client that returns values as bytes, because commands print what is stored.

        With `raw`, values are also compared as bytes.
        """
        from danube_raft.client.sync.store import MetadataStore
        from danube_raft.client.value import JSON_TEXT

        return MetadataStore(
            self.endpoints,
            timeout_ms=self.timeout_ms,
            consistency=consistency,
            codec=JSON_TEXT,
            raw=raw,
            key_file=self.key_file,
        )

    def async_store(self) -> AsyncMetadataStore:
        """Open an asyncio client with raw values. Requires a running event loop."""
        from danube_raft.client.aio.store import AsyncMetadataStore

        return AsyncMetadataStore(self.endpoints, timeout_ms=self.timeout_ms, raw=True, key_file=self.key_file)


def with_settings(
    *option_names: str, timeout: str = DEFAULT_TIMEOUT
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Add the named shared options (by default all) to a command, which receives them merged as its first argument.

    `timeout` is the default of --timeout. The callback of a command group can be decorated too. If a subcommand is
    given, the options apply to the subcommand and the callback does not run.
    """
    shared_options: dict[str, Any] = {
        "endpoints": EndpointsOption,
        "data_dir": DataDirOption,
        "output": OutputOption,
        "timeout": Annotated[str | None, timeout_option(timeout)],
        "key_file": KeyFileOption,
    }
    option_names = option_names or tuple(shared_options)

    def decorate(command: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(command)
        def run(ctx: typer.Context, **options: Any) -> None:
            root_context = ctx.find_root()
            root_context.obj = root_context.obj.override({name: options.pop(name) for name in option_names})
            if ctx.invoked_subcommand is None:
                if "data_dir" not in option_names:
                    _reject_global_data_dir(ctx)
                _check_variables(root_context.obj, is_client="endpoints" in option_names)
                settings = _resolve_settings(root_context.obj, timeout)
                if "endpoints" in option_names and not root_context.obj.timeout:
                    _wait_for_endpoint_names(settings.endpoints)
                command(settings, **options)

        return _with_options(run, command, {name: shared_options[name] for name in option_names})

    return decorate


def with_node_settings(*setting_names: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Add `--config`, `--set` and the flags of the named settings to a command, which receives them by name."""
    extra_options = {
        "config": ConfigOption,
        **{name: _setting_annotation(name) for name in setting_names},
        "set": SetOption,
    }

    def decorate(command: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(command)
        def run(ctx: typer.Context, **options: Any) -> None:
            _reject_global_data_dir(ctx)
            command({name: options.pop(name) for name in extra_options}, **options)

        return _with_options(run, command, extra_options)

    return decorate


def _reject_global_data_dir(ctx: typer.Context) -> None:
    """Fail instead of ignoring `--data-dir`, because the command would then use another directory."""
    if ctx.find_root().obj.data_dir is not None:
        raise typer.BadParameter(
            "--data-dir before the command selects a running node, which this command does not use"
        )


def _setting_annotation(name: str) -> Any:
    """Return the annotated type that declares the flag of a setting."""
    metavar, _ = SETTING_FLAGS[name]
    annotation: Any
    if metavar is None:
        annotation = bool
    elif "," in metavar:
        annotation = list[str]
    else:
        annotation = str
    return Annotated[annotation | None, setting_option(name)]


def _with_options(
    wrapper: Callable[..., None], command: Callable[..., None], extra_options: dict[str, Any]
) -> Callable[..., None]:
    """Set the signature of `wrapper`: the context, the arguments of `command` except the first, and `extra_options`."""
    # Typer reads the options of a command from its signature.
    command_signature = signature(command, eval_str=True)
    first_parameter, *command_parameters = command_signature.parameters.values()
    parameters = [
        first_parameter.replace(name="ctx", annotation=typer.Context),
        *command_parameters,
        *(
            Parameter(name, Parameter.KEYWORD_ONLY, default=None, annotation=annotation)
            for name, annotation in extra_options.items()
        ),
    ]
    wrapper.__signature__ = command_signature.replace(parameters=parameters)  # type: ignore[attr-defined]
    # Typer reads `__annotations__` first. String annotations would be compiled twice more at every start.
    wrapper.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
    return wrapper


def _wait_for_endpoint_names(endpoints: str) -> None:
    from danube_raft.client.core.endpoints import Endpoints
    from danube_raft.net import wait_for_dns

    # A command reports invalid endpoints when it uses them.
    with contextlib.suppress(InvalidArgument):
        wait_for_dns(Endpoints.parse(endpoints).addresses, MAX_DNS_WAIT_S)


def _resolve_settings(options: GlobalOptions, default_timeout: str) -> Settings:
    """Validate the shared options and apply their defaults. Raises typer.BadParameter."""
    output = options.output and options.output.strip().lower()
    if output not in (None, *(each.value for each in Format)):
        raise typer.BadParameter(f"--output {options.output!r}: expected simple, table or json")

    from danube_raft.client.core.call import MAX_TIMEOUT_MS

    timeout = options.timeout or default_timeout
    timeout_ms = parse_duration_ms("--timeout", timeout)
    if timeout_ms > MAX_TIMEOUT_MS:
        raise typer.BadParameter(f"--timeout {timeout!r} is longer than {MAX_TIMEOUT_MS} ms")

    endpoints = options.endpoints or DEFAULT_ENDPOINTS
    if options.data_dir is not None:
        from .local_node import find_local_endpoint

        endpoints = find_local_endpoint(options.data_dir)
    output_format = None if output is None else Format(output)
    return Settings(endpoints, output_format, timeout_ms, options.key_file, is_timeout_specified=bool(options.timeout))


def _check_variables(options: GlobalOptions, *, is_client: bool) -> None:
    """Reject an empty or misspelled variable if the command would use the local node or another access key instead.

    Other misspellings cause a warning, because a script may pass such a variable as an option.
    """
    defaulted_names = set()
    if is_client and not options.endpoints and options.data_dir is None:
        if options.endpoints is not None:
            raise typer.BadParameter(
                f"environment variable DANUBE_RAFT_ENDPOINTS is empty: specify HOST:PORT,..., or unset it to use "
                f"{DEFAULT_ENDPOINTS}"
            )
        defaulted_names.add("endpoints")
    has_key_variable = os.environ.get("DANUBE_RAFT_KEY") or "DANUBE_RAFT_KEY_FILE" in os.environ
    if is_client and options.key_file is None and options.data_dir is None and not has_key_variable:
        defaulted_names |= {"key", "key_file"}

    # Usually, there is no need for the slow import.
    known_names = {f"DANUBE_RAFT_{name}" for name in ("ENDPOINTS", "KEY", "KEY_FILE", "OUTPUT", "PROGRESS", "TIMEOUT")}
    if any(name.upper().startswith("DANUBE_RAFT_") for name in os.environ.keys() - known_names):
        from danube_raft.config.variables import describe_misspelling, find_unknown_variables

        for variable, intended_name in find_unknown_variables(os.environ).items():
            if intended_name is None:
                continue
            if intended_name in defaulted_names:
                raise typer.BadParameter(describe_misspelling(variable, intended_name))
            if is_client:
                warn(describe_misspelling(variable, intended_name))


def parse_duration_ms(option_name: str, text: str, *, allows_zero: bool = False) -> int:
    """Parse a positive duration into milliseconds. A bare number means seconds. Raises typer.BadParameter."""
    from danube_raft import quantity

    try:
        duration_ms = quantity.parse_duration_ms(text, bare_unit="s", is_exact=False)
    except ValueError:
        duration_ms = -1
    if duration_ms < (0 if allows_zero else 1):
        raise typer.BadParameter(
            f"{option_name} {text!r}: expected a positive duration with one unit, such as 500ms, 32s, 90m or 1.5h"
        )
    return duration_ms


def require_subcommand(ctx: typer.Context) -> None:
    """If no subcommand was given, print the help to stderr and exit with the code of a usage error."""
    if ctx.invoked_subcommand is None:
        print(ctx.get_help(), file=sys.stderr)
        raise typer.Exit(USAGE)


def command_group(name: str, help_text: str) -> typer.Typer:
    """Create a command group that requires a subcommand."""
    return typer.Typer(
        name=name,
        help=help_text,
        callback=require_subcommand,
        invoke_without_command=True,
        rich_markup_mode=None,
    )
