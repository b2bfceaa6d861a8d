"""The release check keeps exactly those tests of a release that use public names."""

import re

import pytest

from tests.support.compatibility.public_tests import remove_internal_tests

SOURCE = """
from danube_raft import Key
from danube_raft.client.core import call

@pytest.fixture
def pool(store): return store._pool
def count_sockets(): return call.count()

def test_public(store, node): assert store.get(Key("/a").name) == node._put("/a")
def test_constant(monkeypatch): monkeypatch.setattr(call, "TIMEOUT_MS", 1)
def test_function(monkeypatch): monkeypatch.setattr(call, "send", None)
def test_helper(): assert count_sockets()
def test_fixture(pool): pass
@pytest.mark.usefixtures("pool")
def test_marker(): pass
def test_program(): run("import danube_raft.client.aio.pool")
def test_patch(store, monkeypatch): monkeypatch.setattr(store, "_pool", None)
"""


def test_tests_that_reach_internals_are_removed():
    source = remove_internal_tests(SOURCE, {"_pool"})
    assert re.findall(r"def (\w+)", source) == ["test_public", "test_constant"]
    assert "import call" not in source
    assert "@" not in source


@pytest.mark.parametrize(
    "statement", ["pytestmark = mark.usefixtures('pool')", "@fixture(autouse=True)\ndef check(pool): pass"]
)
def test_internal_fixture_of_all_tests_removes_the_file(statement):
    assert remove_internal_tests(SOURCE + statement, {"_pool"}) == ""
