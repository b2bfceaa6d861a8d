"""The aliases that the API reference lists work, and a renamed error keeps its codes."""

import importlib
import json
import sys
from types import SimpleNamespace

import pytest

from danube_raft import errors
from danube_raft.node.supervisor.child import Child
from danube_raft_cli.main import main
from tests.support.nodes.real_node import run_command

pytestmark = pytest.mark.filterwarnings("error")

RESULT_ALIASES = {
    "Place": "QueuePosition",
    "Swapped": "SwapResult",
    "Versioned": "VersionedValue",
    "Written": "PutResult",
}
ALIASES = [
    *[(module, *names) for module in ("danube_raft", "danube_raft.client.record") for names in RESULT_ALIASES.items()],
    ("danube_raft.client.core.operation", "SavedMeta", "SnapshotInfo"),
    ("danube_raft.errors", "PromisesLost", "RaftStateLost"),
]
ERROR = errors.RaftStateLost("the log is empty")


@pytest.mark.parametrize(("module_name", "alias", "name"), ALIASES)
def test_legacy_class_name_is_alias_of_renamed_class(module_name, alias, name):
    module = importlib.import_module(module_name)
    assert getattr(module, alias) is getattr(module, name)
    assert getattr(module, alias).__name__ == name


@pytest.mark.slow
def test_star_import_provides_aliases_without_warnings():
    process = run_command(
        sys.executable, "-W", "error", "-c", f"from danube_raft import *; {', '.join(RESULT_ALIASES)}"
    )
    assert (process.returncode, process.stderr) == (0, "")


def test_results_are_instances_of_legacy_class_aliases(danube_store):
    from danube_raft import Place, Swapped, Versioned, Written

    assert isinstance(danube_store.put("/a", 1), Written)
    assert isinstance(danube_store.compare_and_swap("/a", 1, 2), Swapped)
    assert isinstance(danube_store.get_bulk("/a")[0], Versioned)
    assert isinstance(danube_store.try_lock("/lock", danube_store.lease_grant(60_000)), Place)


def test_legacy_error_alias_catches_error_decoded_from_wire():
    with pytest.raises(errors.PromisesLost) as caught:
        raise errors.from_wire(160, "the log is empty")
    assert (type(caught.value), caught.value.code, caught.value.exit_code) == (errors.RaftStateLost, 160, 1)


def test_error_code_name_of_renamed_class_is_its_legacy_name():
    renamed = {cls.__name__: errors.code_name(cls) for cls in errors.BY_CODE.values()}
    assert {name: code for name, code in renamed.items() if name != code} == {"RaftStateLost": "PromisesLost"}


def test_restart_cause_label_keeps_legacy_error_name():
    """The cause is a label of `danube_raft_last_restart_info`."""
    child = SimpleNamespace(process=SimpleNamespace(returncode=1), error=ERROR)
    assert Child.failure_cause(child) == "PromisesLost"


def run_cli(node, monkeypatch, operation, *arguments):
    """Run a command against a node that fails the given operation, and return its exit code."""
    monkeypatch.setattr(node, f"_{operation}", lambda *_: ERROR)
    with pytest.raises(SystemExit) as caught:
        main([*arguments, "--endpoints", node.endpoint])
    return caught.value.code


def test_cli_error_keeps_legacy_error_name_and_exit_code(node, monkeypatch, capsys):
    assert run_cli(node, monkeypatch, "get", "get", "/a") == 1
    assert "PromisesLost: the log is empty" in capsys.readouterr().err


def test_node_status_json_keeps_legacy_error_name(node, monkeypatch, capsys):
    run_cli(node, monkeypatch, "status", "node", "status", "--output", "json")
    assert "PromisesLost: the log is empty" in json.dumps(json.loads(capsys.readouterr().out))
