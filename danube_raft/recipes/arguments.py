"""Checks of the recipes' arguments. Each raises `InvalidArgument`, unless it states another error."""

from __future__ import annotations

import inspect

from danube_raft.errors import InvalidArgument


def build_prefix(name: str, kind: str) -> str:
    """Return the prefix of a recipe's keys."""
    if not isinstance(name, str) or not name:
        raise InvalidArgument(f"name = {name!r}: expected a non-empty string")
    return f"{name}/.{kind}/"


def check_integer(argument_name: str, value: int, minimum: int) -> None:
    """Require an integer of at least `minimum`."""
    if type(value) is not int or value < minimum:
        raise InvalidArgument(f"{argument_name} = {value!r}: expected an integer of at least {minimum}")


def check_client(store: object, client_class: type) -> None:
    """Require the matching kind of client, because a synchronous recipe would never await the requests of the other."""
    if not isinstance(store, client_class):
        raise InvalidArgument(
            f"this recipe needs a client of type {client_class.__name__}, not {type(store).__name__}: "
            "the recipes for asyncio have the prefix Async"
        )


def check_handler_result(result: object) -> None:
    """Raise TypeError if a task's handler is a generator, because the task would complete without running."""
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise TypeError("the handler of a task must not contain `yield`, because nothing would run its body")
