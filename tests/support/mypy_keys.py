"""A mypy plugin that checks the key in `report.get(key)` and `key in report` if `report` is a TypedDict.

mypy checks only `report[key]`. It accepts any key in the other two forms, so a renamed key would read as absent.
"""

from functools import partial

from mypy.errorcodes import TYPEDDICT_ITEM
from mypy.plugin import Plugin
from mypy.plugins.common import try_getting_str_literals
from mypy.plugins.default import DefaultPlugin
from mypy.types import TypedDictType, get_proper_type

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


class KeyPlugin(Plugin):
    def get_method_hook(self, fullname):
        # mypy calls only the first hook that it finds, and its own hook infers the result of `get`.
        if fullname in LOOKUPS:
            return partial(_check, DefaultPlugin(self.options).get_method_hook(fullname))
        return None


def plugin(_version):
    return KeyPlugin
