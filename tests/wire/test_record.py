"""`scripts/record` writes only the fixtures that a change affects, and never those of a release."""

import json
import shutil

import pytest

from danube_raft.wire import codec
from tests.support.compatibility import compatibility_fixtures as fixtures

NEXT_RELEASE = "99.0.0"
REPORT = {"term": 2, "members": ({"node_id": 1},), "counters": {}}


@pytest.fixture
def data(tmp_path, monkeypatch):
    """A copy of all fixtures. The surface is left empty, because collecting it takes a second."""
    monkeypatch.setattr(fixtures, "surface", dict)
    return shutil.copytree(fixtures.FIXTURES_DIR, tmp_path / "data")


@pytest.fixture
def recorded_node(monkeypatch):
    """Replace the node and etcd with the newest fixture, for tests of which files are written."""

    def record_replies(_requests, node_dir):
        node_dir.mkdir()
        (node_dir / "mark").touch()
        return {
            key: frame for key, frame in fixtures.read_frames(fixtures.CURRENT_FIXTURE).items() if key[0] == "reply"
        }

    monkeypatch.setattr(fixtures, "_record_replies", record_replies)
    monkeypatch.setattr(fixtures, "record_converted_dir", lambda directory, _: (directory / fixtures.ARCHIVE).touch())


def read_files(data):
    return {str(path.relative_to(data)): path.read_bytes() for path in data.rglob("*") if path.is_file()}


def record(data, *options):
    """Record the next release, and return the paths that have changed."""
    old_files = read_files(data)
    fixtures.main([NEXT_RELEASE, *options], data)
    return {path.removeprefix(f"{NEXT_RELEASE}/") for path, _ in old_files.items() ^ read_files(data).items()}


def shape(*result, status=0):
    return fixtures.reply_shape(codec.pack((1, 5, status, 77, 1, 2, 56, *result)))


@pytest.mark.process
def test_wire_is_recorded_without_etcd_and_second_run_changes_nothing(data, monkeypatch):
    monkeypatch.delattr(fixtures, "record_converted_dir")
    assert record(data) == {"frames.txt", "surface.json"}
    assert record(data) == set()


@pytest.mark.usefixtures("recorded_node")
@pytest.mark.parametrize(("module", "name"), [(fixtures, "FEATURE_LEVEL"), (fixtures.log_store, "FORMAT")])
def test_stored_data_is_recorded_once_after_new_level_or_format(data, monkeypatch, module, name):
    assert record(data) == {"frames.txt", "surface.json"}
    monkeypatch.setattr(module, name, 99)
    assert record(data) == {"node/mark", "converted.tar.gz", "formats.json"}
    assert 99 in json.loads((data / NEXT_RELEASE / "formats.json").read_text()).values()
    (data / NEXT_RELEASE / "node/mark").write_text("of the first run")
    assert record(data) == set()


@pytest.mark.usefixtures("recorded_node")
def test_frozen_release_is_complete_and_cannot_be_recorded_again(data, capsys):
    files = {"frames.txt", "surface.json", "node/mark", "converted.tar.gz", "formats.json"}
    assert record(data, "--freeze") == files | {fixtures.CHECKSUMS}
    assert NEXT_RELEASE in fixtures.released_versions(data)
    with pytest.raises(SystemExit):
        record(data)
    assert f"{NEXT_RELEASE} is released" in capsys.readouterr().err
    assert fixtures.find_modified_fixtures(data) == []


def test_reply_shape_ignores_values_that_vary_between_runs():
    assert shape(46, ("/a", 1)) == shape(47, ("/b", 2))
    assert shape(REPORT) == shape({"term": None, "members": ({"node_id": 3}, {"node_id": 4}), "counters": {"a": 1}})


def test_reply_shape_changes_with_status_types_and_fields():
    assert shape(46) != shape(46, status=2)
    assert shape(46) != shape("46")
    assert shape(46) != shape(46, None)
    assert shape(("/a", 1)) != shape(("/a", 1, 0))
    assert shape(REPORT) != shape(REPORT | {"role": "leader"})
    assert shape(REPORT) != shape(REPORT | {"members": ({"node_id": 1, "kind": "voter"},)})
