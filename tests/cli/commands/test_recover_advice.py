"""Each `node recover` command that a page or a message prints works as printed, and replaces what it should.

Only paths, addresses and placeholders are substituted. A wrapper such as `runuser` or `kubectl exec` is omitted.
"""

import gzip
import io
import re
import shlex
import textwrap
from pathlib import Path

import pytest

from danube_raft.config import Config
from danube_raft.errors import ConfigInvalid, Corrupt
from danube_raft.kv.machine import Machine
from danube_raft.launch.start import locked_data_dir
from danube_raft.node.rejoin import assign_new_id
from danube_raft.storage.data_dir import DataDir
from danube_raft.wire import features
from danube_raft.wire.entry import Configuration, pack_configuration
from danube_raft_cli.etcd_command.main import read_options
from danube_raft_cli.etcd_command.translation import build_config
from tests.support.etcd.etcd_files import CLUSTER_ID, EditableFile, write_snapshot_file
from tests.support.storage.data_dirs import CLUSTER, MEMBER, NODE, build_data_dir

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("recovery_clock")]

ROOT = Path(__file__).parents[3]
ETCD_SNAPSHOT = ROOT / "tests/etcd/files/samples/3.7.4.db.gz"
REPLACES = f"replaces: cluster {CLUSTER},"
PAGE_COMMANDS = sorted(
    {
        " ".join(command.split())
        for page in (ROOT / "README.md", *ROOT.glob("docs/**/*.md"))
        for command in re.findall(
            r"kubectl exec [^`\n]* node recover[^`&\n]*|danube-raft node recover --[^`&\n]+",
            page.read_text().replace("\\\n", ""),
        )
    }
)


@pytest.fixture
def run_printed(run, tmp_path, monkeypatch):
    """Runs the first recovery command in a text, types the node ID, and returns the output."""
    monkeypatch.chdir(tmp_path)

    def run_command(text):
        command, _, input_file = re.search("danube-raft (node recover[^`]*)", text)[1].partition(" < ")
        data = Path(input_file).read_bytes() if input_file else b"%d\n" % NODE
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(data)))
        result = run(*shlex.split(command))
        assert result.code == 0, result.err
        return result.out

    return run_command


def configure_node(monkeypatch):
    monkeypatch.setenv("DANUBE_RAFT_DATA_DIR", "data")
    monkeypatch.setenv("DANUBE_RAFT_RAFT_ADVERTISE", MEMBER.raft_addr)


def create_backup():
    return max((build_data_dir(Path("source").absolute()) / "snapshots").glob("*.snap")).read_bytes()


@pytest.mark.parametrize("command", PAGE_COMMANDS)
def test_command_of_a_page(run, run_printed, tmp_path, monkeypatch, command):
    import pyrage

    identity, backup, is_trial = pyrage.x25519.Identity.generate(), create_backup(), "trial.yaml" in command
    Path("backup.snap").write_bytes(backup)
    Path("backup.age").write_bytes(pyrage.encrypt(backup, [identity.to_public()]))
    Path("backup-identity.txt").write_text(str(identity))
    Path("etcd.db").write_bytes(gzip.decompress(ETCD_SNAPSHOT.read_bytes()))
    Path("node.yaml").write_text(f"data_dir: data\nraft_listen: {MEMBER.raft_addr}\n")
    if is_trial:
        settings = re.search(r"```yaml\n(.*?) *```", (ROOT / "docs/operate/recover.md").read_text(), re.DOTALL)[1]
        Path("trial.yaml").write_text(textwrap.dedent(settings))
        run("key", "new")
    if command.startswith("kubectl"):
        configure_node(monkeypatch)
    if "--from" not in command:
        build_data_dir(tmp_path / ("trial-data" if is_trial else "data"))
    for pattern, value in {
        r"/etc/\S+": "node.yaml",
        r"/var/\S+|DIR": "data",
        r"s3://\S+|URL": "backup.age",
        r"\S+:(2380|PORT)": MEMBER.raft_addr,
    }.items():
        command = re.sub(pattern, value, command)
    assert ("replaces NOTHING" if is_trial or "etcd.db" in command else REPLACES) in run_printed(command)


@pytest.mark.parametrize(
    ("levels_below", "is_through_etcd", "replaces"), [(0, False, True), (0, True, False), (1, False, False)]
)
def test_own_snapshot_in_etcds_format_replaces_its_cluster(
    run_printed, tmp_path, monkeypatch, levels_below, is_through_etcd, replaces
):
    """Older releases must read the file of a lower level. After a restore in etcd, its members are outdated."""
    machine = Machine()
    machine.set_feature_level(features.EXPORTED_MEMBERS - levels_below)
    machine.history.put(None, ("/a", b"", 2, 2, 1, 0, 0))
    machine.configuration = pack_configuration(Configuration((MEMBER,)))
    file = write_snapshot_file(tmp_path, machine)
    configure_node(monkeypatch)
    output = run_printed(f"danube-raft node recover --from {EditableFile(file).save() if is_through_etcd else file}")
    assert (f"replaces: cluster {CLUSTER_ID}," if replaces else "replaces NOTHING") in output


def test_command_for_force_new_cluster(run_printed, tmp_path):
    path, url = build_data_dir(tmp_path / "it's data"), f"http://{MEMBER.raft_addr}"
    flags = [f"--data-dir={path}", f"--listen-peer-urls={url}", f"--initial-advertise-peer-urls={url}"]
    with pytest.raises(ConfigInvalid) as raised:
        build_config(read_options([*flags, "--force-new-cluster"]))
    assert REPLACES in run_printed(raised.value.message)


def test_command_for_lost_data(run_printed, tmp_path):
    data_dir = DataDir(build_data_dir(tmp_path / "it's data"))
    data_dir.acquire()
    with pytest.raises(Corrupt) as raised:
        assign_new_id(Config(raft_listen=MEMBER.raft_addr), data_dir, "data was lost")
    data_dir.release()
    assert REPLACES in run_printed(raised.value.message)


@pytest.mark.parametrize("mistake", ["snapshot restore SNAPSHOT", "restore backup.snap"])
def test_command_for_mistaken_restore(run, run_printed, monkeypatch, mistake):
    Path("SNAPSHOT").write_bytes(create_backup())
    message = run(*mistake.split()).err
    configure_node(monkeypatch)
    assert REPLACES in run_printed(message)


@pytest.mark.parametrize("is_start", [True, False])
def test_command_for_directory_of_etcd(run, run_printed, tmp_path, is_start):
    path = tmp_path / "it's etcd"
    (path / "member/snap").mkdir(parents=True)
    (path / "member/snap/db").write_bytes(gzip.decompress(ETCD_SNAPSHOT.read_bytes()))
    with pytest.raises(ConfigInvalid) as raised, locked_data_dir(Config(data_dir=str(path)), inheritable=False):
        pass
    message = raised.value.message if is_start else run("node", "recover", "--data-dir", str(path)).err
    assert "replaces NOTHING" in run_printed(message)
