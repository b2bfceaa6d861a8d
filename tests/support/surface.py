"""The public surface of danube-raft: the Python API, the command line, settings, HTTP, metrics and both protocols.

`python surface.py FILE` writes it as JSON, one item per line. It discovers everything by introspection or probing, so
it also works with older versions of the package. `promises.py` compares two surfaces.

Each item is named as an error message would name it, prefixed with its owner:

    MetadataStore.put(lease)       an argument of a method
    danube-raft put --ttl          an option of a command
    request put(lease)             an argument of an operation

An item's value lists its properties, such as `place` (the position of a positional argument), `required`, `default` and
`type`.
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

from ports import free_ports

import danube_raft
from danube_raft import errors

VARIABLE = "DANUBE_RAFT_"
TRIED = "tried-value"
"""Only settings that take arbitrary text accept this value."""

MADE_BY_PROGRAMS = {
    "MetadataStore", "AsyncMetadataStore", "LeadershipHandle", "Node", "Key", "Prefix", "Counter",
}  # fmt: skip
"""Only a store constructs the other classes, so their arguments are private. Users may construct plain data and errors.
"""
SYNTAX = {
    "__enter__", "__aenter__", "__iter__", "__aiter__", "__next__", "__anext__", "__await__", "__getitem__", "__contains__",
    "__len__", "__bool__", "__index__",
}  # fmt: skip
"""Methods behind `with`, `for`, `in` and the like."""
INTERNAL = {"of", "arguments", "outcome", "conditions", "steps", "others", "to_wire", "else_steps"}
"""Members that only the client itself uses, to encode and decode messages."""


# ---------------------------------------------------------------- Python


def _python():
    found = {}
    for name in danube_raft.__all__:
        value = getattr(danube_raft, name)
        if inspect.isclass(value):
            found.update(_class(name, value, name in MADE_BY_PROGRAMS))
        elif callable(value):
            found.update(_function(name, value))
        else:
            found[name] = {}
    found.update(_members("when()", type(danube_raft.when())))
    for name, value in vars(errors).items():
        if inspect.isclass(value) and issubclass(value, errors.DanubeRaftError):
            found[f"errors.{name}"] = _error(value)
    plugin = importlib.import_module("danube_raft.pytest_plugin")
    found.update({name: {} for name in vars(plugin) if name.startswith("danube_") and name != "danube_raft"})
    found.update(_members("danube_cluster", plugin.Cluster))
    return found


def _error(value):
    from danube_raft_cli.exit_codes import exit_code

    bases = [base.__name__ for base in value.__mro__[1:] if base.__module__ == errors.__name__]
    return {"bases": bases, "code": value.code, "exit code": exit_code(value())}


def _class(name, value, made):
    found = {name: {}}
    if hasattr(value, "_fields"):
        # Applications unpack it.
        found[name]["length"] = len(value._fields)
    if made or is_dataclass(value) or hasattr(value, "_fields") or issubclass(value, Exception):
        found.update(_arguments(name, inspect.signature(value)))
    return found | _members(name, value)


def _members(name, value):
    found = {f"{name}.{attribute}": {"type": "value"} for attribute in _set_attributes(value)}
    for attribute in dir(value):
        home = next((kind for kind in value.__mro__ if attribute in vars(kind)), object)
        hidden = attribute in INTERNAL or (attribute.startswith("_") and attribute not in SYNTAX)
        if hidden or home.__module__ in ("builtins", "enum"):
            continue
        member = inspect.getattr_static(value, attribute)
        if not callable(member):
            found[f"{name}.{attribute}"] = {"type": "value"}
        elif home.__module__.startswith("danube_raft") and not attribute.startswith("_"):
            found.update(_function(f"{name}.{attribute}", member))
        else:
            found[f"{name}.{attribute}"] = {}
    return found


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
    waits = inspect.iscoroutinefunction(value)
    signature = inspect.signature(value)
    own = [each for each in signature.parameters.values() if each.name != "self"]
    return {
        name: {"type": "coroutine" if waits else "function"},
        **_arguments(name, signature.replace(parameters=own)),
    }


def _arguments(name, signature):
    found = {}
    for place, each in enumerate(signature.parameters.values(), 1):
        facts = {}
        if each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD):
            facts["place"] = place
        if each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD):
            found[f"{name}({'*' if each.kind == each.VAR_POSITIONAL else '**'})"] = {}
            continue
        facts |= {"required": True} if each.default is each.empty else {"default": _plain(each.default)}
        # A caller cannot pass it by name, so it is distinct from a keyword argument.
        found[f"{name}({'/' if each.kind == each.POSITIONAL_ONLY else ''}{each.name})"] = facts
    return found


def _plain(value):
    """Convert to JSON. An object without its own string form is represented by its type."""
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, tuple | list):
        return [_plain(each) for each in value]
    return type(value).__name__ if " at 0x" in repr(value) else repr(value)


# ---------------------------------------------------------------- command line


def _command_line():
    from danube_raft_cli import exit_codes, main

    found = dict(_command(main.get_command(main.app), None, main.NAME))
    for name, value in vars(exit_codes).items():
        if name.isupper() and type(value) is int:
            found[f"exit code {value}"] = {"meaning": name.lower().replace("_", " ")}
    return found


def _command(command, parent, name):
    context = command.context_class(command, parent=parent, info_name=name, **command.context_settings)
    path = context.command_path
    yield path, {}
    place = 0
    for each in command.get_params(context):
        facts = {"type": _type(each)}
        if each.required:
            facts["required"] = True
        if each.multiple or each.nargs != 1:
            facts["repetition"] = "allowed"
        if each.param_type_name == "argument":
            place += 1
            yield f"{path} {each.name.upper()}", {"place": place, **facts}
            continue
        facts["default"] = _default(each)
        if each.allow_from_autoenv and not each.envvar and not each.is_eager:
            facts["variable"] = f"{context.auto_envvar_prefix}_{each.name.upper()}"
        for spelling in (*each.opts, *each.secondary_opts):
            yield f"{path} {spelling}", facts
    for below in getattr(command, "commands", {}):
        yield from _command(command.commands[below], context, below)


def _type(parameter):
    """The parameter's type, or the list of its choices."""
    if getattr(parameter, "is_flag", False):
        return "flag"
    declared = parameter.type_descriptor.annotation
    (kind, *_) = get_args(declared) or (declared,)
    if issubclass(kind, Enum):
        return [str(each.value) for each in kind]
    return {int: "integer", float: "number"}.get(kind, "text")


def _default(option):
    """The option's default. If the command computes the default itself, it is taken from the help."""
    if option.default is not None:
        return _plain(option.default)
    said = re.search(r"default: ([0-9~][^] ,;]*)", option.help or "")
    return said[1] if said else None


# ---------------------------------------------------------------- settings and variables


def _settings():
    from danube_raft.config import Config

    found = {}
    for each in fields(Config):
        found[f"setting {each.name}"] = {
            "type": str(each.type),
            "default": _plain(each.default),
            "lowest value": each.metadata["low"],
            "highest value": each.metadata["high"],
        }
        found[f"variable {VARIABLE}{each.name.upper()}"] = {"setting": _set_by_variable(each.name)}
    return found | _variables()


def _set_by_variable(name):
    """The setting, if its environment variable has an effect."""
    from danube_raft.config import load

    with _environment(**{name.upper(): TRIED}):
        try:
            used = getattr(load(), name) == TRIED
        except errors.ConfigInvalid as error:
            used = TRIED in error.message
    return name if used else None


def _variables():
    """Probe the environment variables of the command line and the client that belong to no single option."""
    from danube_raft_cli import main

    found = {}
    shared = ("ENDPOINTS", "OUTPUT", "TIMEOUT")
    context = SimpleNamespace(obj=None, invoked_subcommand="get")
    with _environment(**{name: name for name in shared}):
        main.root(context)
    for name in shared:
        if name in context.obj:
            found[f"variable {VARIABLE}{name}"] = {"option": f"--{name.lower()}"}
    for name in ("KEY", "KEY_FILE"):
        with _environment(**{name: f"/{TRIED}"}):
            try:
                danube_raft.MetadataStore("127.0.0.1:1").close()
            except errors.ConfigInvalid:
                found[f"variable {VARIABLE}{name}"] = {"argument": name.lower()}
    said = StringIO()
    with _environment(CONFIG=f"/{TRIED}"), redirect_stderr(said), suppress(SystemExit):
        main.main(["node", "verify", "--data-dir", "/none"])
    if TRIED in said.getvalue():
        found[f"variable {VARIABLE}CONFIG"] = {"option": "--config"}
    return found


def _environment(**variables):
    """Set these environment variables, and no others of danube-raft."""
    others = {name: value for name, value in os.environ.items() if not name.startswith(VARIABLE)}
    given = {f"{VARIABLE}{name}": value for name, value in variables.items()}
    return patch.dict(os.environ, others | given, clear=True)


# ---------------------------------------------------------------- HTTP


def _routes():
    """The HTTP responses of a node that is waiting for its seeds."""
    from danube_raft.config import Config
    from danube_raft.node.supervisor.http_port import HealthPort
    from danube_raft.node.supervisor.view import NodeView

    found = {}
    (number,) = free_ports(1)
    with closing(HealthPort(Config(health_listen=f"127.0.0.1:{number}"), NodeView())):
        for path in ("/health", "/ready", "/metrics"):
            with closing(HTTPConnection("127.0.0.1", number, timeout=10)) as client:
                client.request("GET", path)
                answer = client.getresponse()
                kind = str(answer.headers["Content-Type"]).partition(";")[0]
                facts = {"type": kind, "code": answer.status}
                if kind == "application/json":
                    facts["fields"] = sorted(json.loads(answer.read()))
                if answer.status != 404:
                    found[f"GET {path}"] = facts
    return found


class _FullReport(Mapping[str, Any]):
    """A process report that has a value for every key."""

    def __getitem__(self, name):
        from danube_raft.node.histogram import Histogram

        if name.endswith("_seconds") and not name.endswith("_expiry_seconds"):
            return Histogram().report()
        # A process ID must be real. Any number works for the other keys.
        return {
            "members": [{"node_id": 9, "lag_entries": 1}],
            "alarms": [],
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
        SimpleNamespace(name=name, pid=os.getpid(), ready=True, report=_FullReport())
        for name in (LOG, CONSENSUS, KV, "etcd")
    ]
    backup = {"backup_ms": 1, "backup_at_ms": 1, "backup_bytes": 1, "backups_failed": 0}
    view = SimpleNamespace(
        identity=Identity(1, 2, 3),
        restarts=0,
        processes=processes[:3],
        etcd=processes[3:],
        backup=backup,
        has_etcd_port=True,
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

    found = {f"condition on {name}": {} for name in FIELDS}
    for what, declared in (("request", OPERATIONS), ("step", STEPS)):
        for name, operation in declared.items():
            found[f"{what} {name}"] = {}
            for place, each in enumerate(operation.arguments, 1):
                required = type(each.default) is object  # the marker REQUIRED
                facts = {"required": True} if required else {"default": _plain(each.default)}
                found[f"{what} {name}({each.name})"] = {"place": place, **facts}
    return found


def _messages():
    from danube_raft.wire import peer

    found = {}
    for number, message in enumerate(peer.KINDS):
        found[f"message {message.__name__}"] = {"number": number}
        for place, (name, hint) in enumerate(get_type_hints(message).items(), 1):
            kind = hint.__name__ if isinstance(hint, type) else re.sub(r"danube_raft[a-z_.]*\.", "", str(hint))
            facts = {"place": place, "type": kind}
            defaults = message._field_defaults
            facts |= {"default": _plain(defaults[name])} if name in defaults else {"required": True}
            found[f"message {message.__name__}({name})"] = facts
    return found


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


def text(found):
    """As JSON, with a line for each item."""
    groups = []
    for group, items in found.items():
        lines = [f"    {json.dumps(name)}: {json.dumps(items[name], sort_keys=True)}" for name in sorted(items)]
        groups.append(f"  {json.dumps(group)}: {{\n" + ",\n".join(lines) + "\n  }")
    return "{\n" + ",\n".join(groups) + "\n}\n"


if __name__ == "__main__":
    Path(sys.argv[1]).write_text(text(surface()))
