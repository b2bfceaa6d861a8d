"""Every client operation has exactly one owner."""

from contextlib import closing

import pytest

from danube_raft.node.kv_server import handler
from danube_raft.node.kv_server.routes import Route, build_routes
from danube_raft.wire.declarations import INTERNAL
from danube_raft.wire.operations import OPERATIONS
from tests.support.stepped.stepped_kv import SteppedKv


def test_every_client_operation_has_exactly_one_route(tmp_path):
    declared = [name for name, declaration in OPERATIONS.items() if declaration.kind != INTERNAL]
    with closing(SteppedKv(tmp_path).kv) as kv:
        routed = [route.operation for route in build_routes(kv.replica, kv._services)]
    assert sorted(routed) == sorted(declared), "give each operation one row in node/kv_server/routes.py"


def test_second_route_for_an_operation_fails_at_startup(tmp_path, monkeypatch):
    duplicate = Route("txn", lambda *_: None)
    monkeypatch.setattr(handler, "build_routes", lambda *arguments: (*build_routes(*arguments), duplicate))
    with pytest.raises(AssertionError, match="only one route"):
        SteppedKv(tmp_path)
