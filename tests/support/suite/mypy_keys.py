"""A mypy plugin that checks the names that mypy itself would accept unchecked.

- The key in `report.get(key)` and `key in report` if `report` is a TypedDict. mypy checks only `report[key]`, so a
  renamed key would read as absent.
- The keywords of `Operation._replace`, as mypy does for a NamedTuple.
"""

from functools import partial

from mypy.errorcodes import TYPEDDICT_ITEM
from mypy.nodes import ARG_NAMED_OPT
from mypy.plugin import Plugin
from mypy.plugins.common import try_getting_str_literals
from mypy.plugins.default import DefaultPlugin
from mypy.types import Instance, TypedDictType, get_proper_type

OPERATION = "danube_raft.wire.declarations.Operation"
LOOKUPS = ("typing.Mapping.get", "typing.Mapping.__contains__")


def _fail(context, message):
    """Report an error past mypy's filters: it discards the errors of `__contains__` if the operand is iterable."""
    errors = context.api.msg.errors
    watchers, errors._watchers = errors._watchers, []
    context.api.fail(message, context.context, code=TYPEDDICT_ITEM)
    errors._watchers = watchers


def _check(default, context):
    report = get_proper_type(context.type)
    if isinstance(report, TypedDictType) and context.args and context.args[0]:
        keys = try_getting_str_literals(context.args[0][0], context.arg_types[0][0])
        if keys is None:
            context.api.fail("TypedDict key must be a string literal", context.context, code=TYPEDDICT_ITEM)
        for key in keys or ():
            if key not in report.items:
                _fail(context, f'TypedDict has no key "{key}"')
    return default(context) if default else context.default_return_type


def _replace_signature(context):
    """Give `_replace` of an operation the parameters of its constructor, all optional."""
    operation = get_proper_type(context.type)
    if not isinstance(operation, Instance) or not operation.type.has_base(OPERATION):
        return context.default_signature
    constructor = operation.type.get_method("__init__").type
    names, types = constructor.arg_names[1:], constructor.arg_types[1:]
    kinds = [ARG_NAMED_OPT] * len(names)
    return context.default_signature.copy_modified(arg_names=names, arg_types=types, arg_kinds=kinds)


class KeyPlugin(Plugin):
    def get_method_signature_hook(self, fullname):
        return _replace_signature if fullname.endswith("._replace") else None

    def get_method_hook(self, fullname):
        # mypy calls only the first hook that it finds, and its own hook infers the result of `get`.
        if fullname in LOOKUPS:
            return partial(_check, DefaultPlugin(self.options).get_method_hook(fullname))
        return None


def plugin(_version):
    return KeyPlugin
