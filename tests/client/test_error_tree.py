"""The tree in the docstring of `danube_raft.errors` matches the class hierarchy."""

import copy
import pickle
import re

import pytest

from danube_raft import errors

BRANCH = re.compile(r"(?P<indent>[ │]*)[├└]── (?P<names>\w+(?:, \w+)*)")


def documented_edges():
    """Yield (class name, parent name) for each class in the tree."""
    lines = errors.__doc__.splitlines()
    root = next(line for line in lines if line.strip() == "DanubeRaftError")
    ancestors = [root.strip()]
    for branch in filter(None, map(BRANCH.match, lines)):
        depth = (len(branch["indent"]) - root.index("D")) // 4
        names = branch["names"].split(", ")
        yield from ((name, ancestors[depth]) for name in names)
        ancestors[depth + 1 :] = [branch["names"]]


def test_docstring_tree_matches_error_hierarchy():
    classes = {
        error_class
        for error_class in vars(errors).values()
        if isinstance(error_class, type) and issubclass(error_class, Exception)
    }
    actual = [
        (error_class.__name__, error_class.__bases__[0].__name__)
        for error_class in classes
        if error_class is not errors.DanubeRaftError
    ]
    assert sorted(documented_edges()) == sorted(actual)


@pytest.mark.parametrize("duplicate", [lambda error: error, copy.copy, lambda error: pickle.loads(pickle.dumps(error))])
def test_timeout_is_a_timeout_error_with_its_message_and_details(duplicate):
    error = duplicate(errors.from_wire(errors.Timeout.code, "too late", [7]))
    assert type(error) is errors.Timeout
    assert isinstance(error, TimeoutError)
    assert (str(error), repr(error)) == ("too late", "Timeout('too late')")
    assert (error.message, error.details, error.errno) == ("too late", [7], None)


def test_wait_for_a_held_lock_raises_timeout(danube_store):
    with danube_store.lock("/lock"), pytest.raises(errors.Timeout, match="was not free"):
        danube_store.lock("/lock", wait_ms=0).open()
