"""The tree in the docstring of `danube_raft.errors` matches the class hierarchy."""

import re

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


def test_the_tree_lists_every_error_once_under_its_parent():
    classes = {each for each in vars(errors).values() if isinstance(each, type) and issubclass(each, Exception)}
    actual = [(each.__name__, each.__base__.__name__) for each in classes if each is not errors.DanubeRaftError]
    assert sorted(documented_edges()) == sorted(actual)
