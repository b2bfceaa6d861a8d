"""The public surface of danube-raft: the Python API, the command line, settings, HTTP, metrics and both protocols.

`python surface.py FILE` writes it as JSON, one item per line. It discovers everything by introspection or probing, so
it also works with older versions of the package. `breaking_changes.py` compares two surfaces.

Each item is named as an error message would name it, prefixed with its owner:

    MetadataStore.put(lease)       an argument of a method
    danube-raft put --ttl          an option of a command
    request put(lease)             an argument of an operation

An item's value lists its properties, such as `position` (the position of a positional argument), `required`, `default`
and `type`.
"""

import ast
import importlib
import inspect
import json
import os
import re
import sys
import textwrap
from collections.abc import Mapping
from contextlib import closing, redirect_stderr, suppress
from dataclasses import fields, is_dataclass
from enum import Enum
from http.client import HTTPConnection
from io import StringIO
from pathlib import Path
from types import SimpleNamespace
from typing import Any, get_args, get_type_hints
from unittest.mock import patch

import danube_raft
from danube_raft import errors
from danube_raft.node.condition import Condition
from tests.support.nodes.ports import free_ports

ENV_PREFIX = "DANUBE_RAFT_"
PROBE_VALUE = "tried-value"
"""Only settings that take arbitrary text accept this value."""

USER_CONSTRUCTED = {
    "MetadataStore", "AsyncMetadataStore", "LeadershipHandle", "Node", "Key", "Prefix", "Counter",
    "Semaphore", "ReadWriteLock", "Barrier", "TaskQueue",
    "AsyncSemaphore", "AsyncReadWriteLock", "AsyncBarrier", "AsyncTaskQueue",
}  # fmt: skip
"""Only a store constructs the other classes, so their arguments are private. Users may construct plain data and errors.
"""
SPECIAL_METHODS = {
    "__enter__", "__aenter__", "__iter__", "__aiter__", "__next__", "__anext__", "__await__", "__getitem__",
    "__contains__", "__len__", "__bool__", "__index__",
}  # fmt: skip
"""Methods behind `with`, `for`, `in` and the like."""
RECORDED_MEANINGS = {"SUCCESS": "fine"}
"""An exit code's meaning is the name of its constant. For a renamed constant, this is the name in the fixtures."""
INTERNAL = {"of", "arguments", "outcome", "conditions", "steps", "others", "to_wire", "else_steps"}
"""Members that only the client itself uses, to encode and decode messages."""


# ---------------------------------------------------------------- Python


def _python():
    items = {}
    packages = [danube_raft]
    with suppress(ModuleNotFoundError):  # before 0.13.0
        packages.append(importlib.import_module("danube_raft.recipes"))
    public_objects = {name: getattr(package, name) for package in packages for name in package.__all__}
    for name, value in public_objects.items():
        if inspect.isclass(value):
            items.update(_class(name, value, name in USER_CONSTRUCTED))
        elif callable(value):
            items.update(_function(name, value))
        else:
            items[name] = {}
    items.update(_members("when()", type(danube_raft.when())))
    for name, value in vars(errors).items():
        if inspect.isclass(value) and issubclass(value, errors.DanubeRaftError):
            items[f"errors.{name}"] = _error(value)
    plugin = importlib.import_module("danube_raft.pytest_plugin")
    items.update({name: {} for name in vars(plugin) if name.startswith("danube_") and name != "danube_raft"})
    items.update(_members("danube_cluster", plugin.Cluster))
    return items


def _error(value):
    from danube_raft_cli.exit_codes import exit_code

    bases = [base.__name__ for base in value.__mro__[1:] if base.__module__ == errors.__name__]
    return {"bases": bases, "code": value.code, "exit code": exit_code(value())}


def _class(name, value, is_user_constructed):
    items = {name: {}}
    if hasattr(value, "_fields"):
        # Applications unpack it.
        items[name]["length"] = len(value._fields)
    if is_user_constructed or is_dataclass(value) or hasattr(value, "_fields") or issubclass(value, Exception):
        items.update(_arguments(name, inspect.signature(value)))
    return items | _members(name, value)


def _members(name, value):
    items = {f"{name}.{attribute}": {"type": "value"} for attribute in _set_attributes(value)}
    for attribute in dir(value):
        defining_class = next((kind for kind in value.__mro__ if attribute in vars(kind)), object)
        is_hidden = attribute in INTERNAL or (attribute.startswith("_") and attribute not in SPECIAL_METHODS)
        if is_hidden or defining_class.__module__ in ("builtins", "enum"):
            continue
        member = inspect.getattr_static(value, attribute)
        if not callable(member):
            items[f"{name}.{attribute}"] = {"type": "value"}
        elif defining_class.__module__.startswith("danube_raft") and not attribute.startswith("_"):
            items.update(_function(f"{name}.{attribute}", member))
        else:
            items[f"{name}.{attribute}"] = {}
    return items


def _set_attributes(value):
    for kind in value.__mro__:
        if "__init__" in vars(kind) and kind.__module__.startswith("danube_raft") and not is_dataclass(kind):
            for node in ast.walk(ast.parse(textwrap.dedent(inspect.getsource(kind.__init__)))):
                if (
                    isinstance(node, ast.Attribute)
                    and isinstance(node.ctx, ast.Store)
                    and ast.unparse(node.value) == "self"
                    and node.attr[0] != "_"
                ):
                    yield node.attr


def _function(name, value):
    is_coroutine = inspect.iscoroutinefunction(value)
    signature = inspect.signature(value)
    parameters = [parameter for parameter in signature.parameters.values() if parameter.name != "self"]
    return {
        name: {"type": "coroutine" if is_coroutine else "function"},
        **_arguments(name, signature.replace(parameters=parameters)),
    }


def _arguments(name, signature):
    items = {}
    for position, parameter in enumerate(signature.parameters.values(), 1):
        properties = {}
        if parameter.kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD):
            properties["place"] = position
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            items[f"{name}({'*' if parameter.kind == parameter.VAR_POSITIONAL else '**'})"] = {}
            continue
        properties |= (
            {"required": True} if parameter.default is parameter.empty else {"default": _to_json(parameter.default)}
        )
        # A caller cannot pass it by name, so it is distinct from a keyword argument.
        items[f"{name}({'/' if parameter.kind == parameter.POSITIONAL_ONLY else ''}{parameter.name})"] = properties
    return items


def _to_json(value):
    """Convert to JSON. An object without its own string form is represented by its type."""
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, tuple | list):
        return [_to_json(item) for item in value]
    return type(value).__name__ if " at 0x" in repr(value) else repr(value)


# ---------------------------------------------------------------- command line


def _command_line():
    from danube_raft_cli import exit_codes, main

    items = dict(_command(main.get_command(main.app), None, main.NAME))
    for name, value in vars(exit_codes).items():
        if name.isupper() and type(value) is int:
            items[f"exit code {value}"] = {"meaning": RECORDED_MEANINGS.get(name, name.lower().replace("_", " "))}
    return items


def _command(command, parent, name):
    from danube_raft.config import Config

    context = command.context_class(command, parent=parent, info_name=name, **command.context_settings)
    path = context.command_path
    yield path, {}
    position = 0
    for parameter in command.get_params(context):
        properties = {"type": _type(parameter)}
        if parameter.required:
            properties["required"] = True
        if parameter.multiple or parameter.nargs != 1:
            properties["repetition"] = "allowed"
        if parameter.param_type_name == "argument":
            position += 1
            yield f"{path} {parameter.name.upper()}", {"place": position, **properties}
            continue
        # The flag of a node's setting has no default of its own. Its help shows the default of the setting.
        is_setting_flag = path.startswith("danube-raft node ") and parameter.name in Config.__annotations__
        properties["default"] = None if is_setting_flag else _default(parameter)
        if parameter.allow_from_autoenv and not parameter.envvar and not parameter.is_eager:
            properties["variable"] = f"{context.auto_envvar_prefix}_{parameter.name.upper()}"
        for spelling in (*parameter.opts, *parameter.secondary_opts):
            yield f"{path} {spelling}", properties
    for subcommand in getattr(command, "commands", {}):
        yield from _command(command.commands[subcommand], context, subcommand)


def _type(parameter):
    """The parameter's type, or the list of its choices."""
    if getattr(parameter, "is_flag", False):
        return "flag"
    declaration = parameter.type_descriptor.annotation
    (kind, *_) = get_args(declaration) or (declaration,)
    if issubclass(kind, Enum):
        return [str(choice.value) for choice in kind]
    return {int: "integer", float: "number"}.get(kind, "text")


def _default(option):
    """The option's default. If the command computes the default itself, it is taken from the help."""
    if option.default is not None:
        return _to_json(option.default)
    match = re.search(r"default: ([0-9~][^] ,;]*)", option.help or "")
    return match[1] if match else None


# ---------------------------------------------------------------- settings and variables


def _settings():
    from danube_raft.config import Config

    items = {}
    for setting in fields(Config):
        items[f"setting {setting.name}"] = {
            "type": str(setting.type),
            "default": _to_json(setting.default),
            "lowest value": setting.metadata["low"],
            "highest value": setting.metadata["high"],
        }
        items[f"variable {ENV_PREFIX}{setting.name.upper()}"] = {"setting": _set_by_variable(setting.name)}
    return items | _variables()


def _set_by_variable(name):
    """The setting, if its environment variable has an effect."""
    from danube_raft.config import load

    with _environment(**{name.upper(): PROBE_VALUE}):
        try:
            has_effect = getattr(load(), name) == PROBE_VALUE
        except errors.ConfigInvalid as error:
            has_effect = PROBE_VALUE in error.message
    return name if has_effect else None


def _variables():
    """Probe the environment variables of the command line and the client that belong to no single option."""
    from danube_raft_cli import main

    items = {}
    shared = ("ENDPOINTS", "OUTPUT", "TIMEOUT")
    context = SimpleNamespace(obj=None, invoked_subcommand="get")
    with _environment(**{name: name for name in shared}):
        main.root(context)
    for name in shared:
        if name in context.obj:
            items[f"variable {ENV_PREFIX}{name}"] = {"option": f"--{name.lower()}"}
    for name in ("KEY", "KEY_FILE"):
        with _environment(**{name: f"/{PROBE_VALUE}"}):
            try:
                danube_raft.MetadataStore("127.0.0.1:1").close()
            except errors.ConfigInvalid:
                items[f"variable {ENV_PREFIX}{name}"] = {"argument": name.lower()}
    stderr = StringIO()
    with _environment(CONFIG=f"/{PROBE_VALUE}"), redirect_stderr(stderr), suppress(SystemExit):
        main.main(["node", "verify", "--data-dir", "/none"])
    if PROBE_VALUE in stderr.getvalue():
        items[f"variable {ENV_PREFIX}CONFIG"] = {"option": "--config"}
    return items


def _environment(**variables):
    """Set these environment variables, and no others of danube-raft."""
    others = {name: value for name, value in os.environ.items() if not name.startswith(ENV_PREFIX)}
    overrides = {f"{ENV_PREFIX}{name}": value for name, value in variables.items()}
    return patch.dict(os.environ, others | overrides, clear=True)


# ---------------------------------------------------------------- HTTP


def _routes():
    """The HTTP responses of a node that is waiting for its seeds."""
    from danube_raft.config import Config
    from danube_raft.node.supervisor.http_port import HealthPort
    from danube_raft.node.supervisor.view import NodeView

    items = {}
    (port,) = free_ports(1)
    with closing(HealthPort(Config(health_listen=f"127.0.0.1:{port}"), NodeView())):
        for path in ("/health", "/ready", "/metrics"):
            with closing(HTTPConnection("127.0.0.1", port, timeout=10)) as client:
                client.request("GET", path)
                response = client.getresponse()
                kind = str(response.headers["Content-Type"]).partition(";")[0]
                properties = {"type": kind, "code": response.status}
                if kind == "application/json":
                    properties["fields"] = sorted(json.loads(response.read()))
                if response.status != 404:
                    items[f"GET {path}"] = properties
    return items


class _FullReport(Mapping[str, Any]):
    """A process report that has a value for every key."""

    def __getitem__(self, name):
        from danube_raft.node.histogram import Histogram
        from danube_raft.wire.status import ProcessStatus

        if "HistogramCounts" in str(ProcessStatus.__annotations__.get(name)):
            return Histogram().report()
        # A process ID must be real. Any number works for the other keys.
        return {
            "members": [{"node_id": 9, "lag_entries": 1}],
            "alarms": [],
            "etcd_members": [{"member_id": os.getpid(), "is_learner": False}],
            "counters": {"any": 1},
            "request_errors": {"Any": 1},
        }.get(name, os.getpid())

    def __iter__(self):
        return iter(())

    def __len__(self):
        return 1


def _metrics():
    from danube_raft.node.boot import Identity
    from danube_raft.node.handler import CONSENSUS, KV, LOG
    from danube_raft.node.supervisor.metrics import NodeCollector

    processes = [
        SimpleNamespace(
            name=name, pid=os.getpid(), ready=True, report_wall_ms=0, reported_at=None, report=_FullReport()
        )
        for name in (LOG, CONSENSUS, KV, "etcd")
    ]
    backup = {"backup_ms": 1, "backup_at_ms": 1, "backup_bytes": 1, "backups_failed": 0}
    view = SimpleNamespace(
        identity=Identity(1, 2, 3),
        restarts=0,
        stopped_boot_epoch=0,
        processes=processes[:3],
        etcd=processes[3:],
        backup=backup,
        backup_status=lambda: backup,
        diagnostics=_FullReport,
        has_etcd_port=True,
        report=lambda _: {"full": True},
        condition=Condition.from_status({"full": True}),
        dropped_log_lines=lambda: {"log_lines_dropped": 0},
        key_delivery_status=lambda: {"raft_certificate_expiry_seconds": 1, "raft_ca_expiry_seconds": 1},
        last_restart=SimpleNamespace(process="etcd", cause="PortInUse"),
    )
    return {
        f"metric {sample.name}": {"type": family.type, "labels": sorted(sample.labels)}
        for family in NodeCollector(view, os.getpid()).collect()
        for sample in family.samples
    }


# ---------------------------------------------------------------- protocols


def _requests():
    from danube_raft.wire.operations import OPERATIONS
    from danube_raft.wire.transactions import FIELDS, STEPS

    items = {f"condition on {name}": {} for name in FIELDS}
    for category, declaration in (("request", OPERATIONS), ("step", STEPS)):
        for name, operation in declaration.items():
            items[f"{category} {name}"] = {}
            for position, argument in enumerate(operation.arguments, 1):
                required = type(argument.default) is object  # the marker REQUIRED
                properties = {"required": True} if required else {"default": _to_json(argument.default)}
                items[f"{category} {name}({argument.name})"] = {"place": position, **properties}
    return items


def _messages():
    from danube_raft.wire import peer

    items = {}
    for number, message in enumerate(peer.KINDS):
        items[f"message {message.__name__}"] = {"number": number}
        for position, (name, hint) in enumerate(get_type_hints(message).items(), 1):
            kind = hint.__name__ if isinstance(hint, type) else re.sub(r"danube_raft[a-z_.]*\.", "", str(hint))
            properties = {"place": position, "type": kind}
            defaults = message._field_defaults
            properties |= {"default": _to_json(defaults[name])} if name in defaults else {"required": True}
            items[f"message {message.__name__}({name})"] = properties
    return items


# ---------------------------------------------------------------- all of it


def surface():
    return {
        "Python": _python(),
        "command line": _command_line(),
        "settings": _settings(),
        "HTTP": _routes(),
        "metrics": _metrics(),
        "client protocol": _requests(),
        "peer protocol": _messages(),
    }


def format_surface(grouped_items):
    """Format the surface as JSON, with one line per item."""
    groups = []
    for group, items in grouped_items.items():
        lines = [f"    {json.dumps(name)}: {json.dumps(items[name], sort_keys=True)}" for name in sorted(items)]
        groups.append(f"  {json.dumps(group)}: {{\n" + ",\n".join(lines) + "\n  }")
    return "{\n" + ",\n".join(groups) + "\n}\n"


if __name__ == "__main__":
    Path(sys.argv[1]).write_text(format_surface(surface()))
