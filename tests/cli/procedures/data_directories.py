"""The procedures that change a data directory: commands, and the shell blocks of the guides."""

import gzip
import hashlib
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path

from danube_raft.offline.verify import exit_code, verify_data_dir
from danube_raft.storage import etcd_fence
from danube_raft.storage.data_dir import DataDir
from tests.cli.procedures.guide_script import GuideScript, allow_interruption
from tests.cli.procedures.procedure import Procedure, Trial
from tests.support.etcd.hosts import hash_files
from tests.support.etcd.real_etcd_versions import ETCD_VERSIONS, etcd_program
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import START_S, RealNode, until
from tests.support.nodes.warm_cli import WarmProcess
from tests.support.storage.data_dirs import NODE, build_data_dir
from tests.support.storage.saved_snapshots import save_snapshot
from tests.support.suite.optional_tools import require_tool
from tests.support.suite.seeds import is_long_run

ETCD_SNAPSHOT = Path(__file__).parents[2] / "etcd/files/samples/3.7.4.db.gz"
RECOVER_GUIDE, MOVE_GUIDE = "operate/recover.md", "from-etcd/move.md"
DATA = Path("data")
MEMBER = DATA / "member"


def read_files():
    """All files of the trial, except the locks, which name their last holder."""
    return {name: digest for name, digest in hash_files(Path.cwd()).items() if Path(name).name != "lock"}


def write_file(path, text):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)


def has_text(path, text):
    return Path(path).is_file() and Path(path).read_text() == text


def is_intact(path):
    return (path / "log").exists() and exit_code(verify_data_dir(path)) == 0


class LaterWrite:
    """A last step that stands for the writes of the restored node. It happens once, so a repetition must keep it."""

    def __init__(self, directory):
        self._path, self._is_written = Path(directory, "later"), False

    def __call__(self):
        if not self._is_written:
            write_file(self._path, "write")
            self._is_written = True

    def is_kept(self):
        return self._path.exists()


# ---------------------------------------------------------------- commands


def read_node_id():
    data_dir = DataDir(DATA)
    data_dir.acquire()
    try:
        return data_dir.read_identity().node_id
    finally:
        data_dir.release()


def prepare_survivor():
    """Create a stopped node. Returns a check that it is recovered and that its old snapshots still exist."""
    old_snapshots = hash_files(build_data_dir(DATA) / "snapshots")
    return lambda: old_snapshots in map(hash_files, DATA.rglob("set-aside/snapshots")) and is_intact(DATA)


def recover_in_place():
    command = "node recover --data-dir {} --yes {}".format
    yield Trial([command(DATA, NODE)], read_files, prepare_survivor(), [command("typo", NODE), command(DATA, 8)])


def recover_with_prompted_id(run):
    def recover():
        node_id = NODE if any(DATA.glob("recovered*")) else read_node_id()
        return run("node", "recover", "--data-dir", str(DATA), "--yes", str(node_id)).code

    yield Trial([recover], read_files, prepare_survivor())


def recover_from(create_snapshot):
    command = "node recover --data-dir data --skip-unsupported --from {}".format
    yield Trial([command(create_snapshot(Path.cwd()))], read_files, partial(is_intact, DATA), [command("typo")])


def start_and_stop(arguments, node_dir):
    """Run a command until it is ready. An interruption stops it while it creates the directory."""
    node_ids = set()

    def start():
        command = [sys.executable, "-m", "danube_raft_cli", *arguments, "--set", "ballast_bytes=0"]
        with Path("output").open("w") as output:
            process = WarmProcess(command, stdout=output, stderr=subprocess.DEVNULL)
        try:
            until((node_dir / "format.json").exists, "the data directory", START_S)
            allow_interruption()
            until(lambda: Path("output").read_text().startswith("ready"), "the ready line", START_S)
        finally:
            process.terminate()
            process.wait(START_S)
        node_ids.add((node_dir / "identity.json").read_text())

    return Trial([start], read_files, lambda: len(node_ids) == 1 and is_intact(node_dir))


def start_node():
    node = RealNode(DATA)
    arguments = ["node", "start", "--raft-listen", node.raft_endpoint, "--client-listen", node.endpoint]
    arguments += ["--data-dir", str(DATA)]
    yield start_and_stop([*arguments, "--set", "health_listen="], DATA)._replace(
        missing_targets=[lambda: node.run(*arguments, "--set", "expect_data=true").returncode]
    )


def start_cluster():
    ports = until(lambda: (ports := free_ports(3))[2] == ports[0] + 2 and ports, "three consecutive ports")
    arguments = ["cluster", "start", "--nodes", "1", "--data-dir", str(DATA), "--base-port", str(ports[0])]
    yield start_and_stop(arguments, DATA / "node1")


# ---------------------------------------------------------------- recover.md
# `tests/process/test_recover_steps.py` runs these blocks with the real command.

STAND_INS = """
danube-raft() { if [ "$2" = start ]; then : > started; else [ -e trial-data/old ]; fi; }
systemctl() { echo "$1" > service; }
kubectl() { shift 3; "$@"; }
"""


def move_data_away(directory, command):
    """The host is new, so the only data that a repetition could move is the restored data."""
    write = LaterWrite(directory)
    yield Trial([GuideScript(RECOVER_GUIDE, command, STAND_INS), write], read_files, write.is_kept)


def export_log_history():
    write_file("var/lib/danube-raft/old", "data")
    export = GuideScript(RECOVER_GUIDE, "cp -a", STAND_INS)

    def export_without_data():
        Path("var").rename("hidden")
        code = export()
        Path("hidden").rename("var")
        return code

    def is_intended():
        return Path("started").exists() and list(hash_files(Path("trial-data"))) == ["old"]

    yield Trial([export], read_files, is_intended, [export_without_data])


# ---------------------------------------------------------------- move.md


def prepare_converted_dir(guide, text, prelude=""):
    """Create the layout of a converted member. Returns a function that builds the block with changed variables."""
    write_file(MEMBER / etcd_fence.DATABASE, "etcd")
    write_file(MEMBER / "danube-raft/log", "store")
    write_file("wal/0.wal", "etcd")
    etcd_fence.fence_wal(MEMBER, Path("wal"))
    etcd_fence.keep_database(MEMBER)
    etcd_fence.complete_fence(MEMBER, etcd_fence.format_text(4))
    return lambda changes="": GuideScript(guide, text, f"{prelude}\nDATA_DIR=$PWD/data WAL_DIR=$PWD/wal; {changes}")


def is_unfenced():
    return not etcd_fence.has_fence(MEMBER) and not Path("wal", etcd_fence.FENCE_SEGMENT).exists()


def swap_back_by_renaming():
    script = prepare_converted_dir(MOVE_GUIDE, etcd_fence.FENCE_SEGMENT)
    Path("added").mkdir()
    etcd_fence.complete_fence(Path("added/member"), etcd_fence.format_text())
    yield Trial(
        [script()],
        read_files,
        lambda: is_unfenced() and has_text(MEMBER / etcd_fence.DATABASE, "etcd"),
        [script("DATA_DIR=typo"), script("WAL_DIR=typo"), script("DATA_DIR=added")],
    )


def swap_back_with_snapshot():
    prelude = f"""etcdutl() {{ {etcd_program(ETCD_VERSIONS[-1], "etcdutl")} "$@"; }}
        NAME=a PEER_URL=http://127.0.0.1:1 INITIAL_CLUSTER=a=http://127.0.0.1:1 TOKEN=t"""
    script, write = prepare_converted_dir(MOVE_GUIDE, "snapshot restore", prelude), LaterWrite(MEMBER / "snap")
    database = gzip.decompress(ETCD_SNAPSHOT.read_bytes())
    Path("back.db").write_bytes(database + hashlib.sha256(database).digest())

    def is_intended():
        return is_unfenced() and (MEMBER / etcd_fence.DATABASE).exists() and any(Path("wal").glob("00*.wal"))

    yield Trial(
        [script(), write],
        read_files,
        lambda: is_intended() and write.is_kept(),
        [script("DATA_DIR=typo"), script("WAL_DIR=typo"), script("cd wal")],
    )
    shutil.rmtree("wal")  # etcd preallocates 64 MB


def prepare_diversion():
    """Install etcd below the working directory. Returns the blocks that replace it and put it back."""
    prelude = f'{STAND_INS}dpkg-divert() {{ {require_tool("dpkg-divert")} --admindir "$PWD/dpkg" "$@"; }}'
    write_file("usr/bin/etcd", "etcd")
    write_file("opt/danube-raft/bin/danube-raft-etcd", "danube-raft")
    write_file("dpkg/status", "")
    return [GuideScript(MOVE_GUIDE, f"--rename --{action}", prelude) for action in ("add", "remove")]


def replace_program():
    replace, _ = prepare_diversion()
    yield Trial(
        [replace],
        read_files,
        lambda: has_text("usr/bin/etcd", "danube-raft") and has_text("usr/bin/etcd.distrib", "etcd"),
    )


def put_program_back():
    replace, put_back = prepare_diversion()
    assert replace() == 0
    yield Trial([put_back], read_files, partial(has_text, "usr/bin/etcd", "etcd"))


def row(name, prepare, interruptions, has_target=True):
    """A procedure that is interrupted at more points in the long series."""
    return Procedure(name, prepare, has_target, 200 if is_long_run() else interruptions)


PROCEDURES = [
    row("node recover", recover_in_place, 4),
    row("node recover with the prompted ID", recover_with_prompted_id, 2, has_target=False),
    row("node recover --from", partial(recover_from, save_snapshot), 4),
    row("node recover --from etcd", partial(recover_from, lambda _: ETCD_SNAPSHOT), 1),
    row("node start", start_node, 1),
    row("cluster start", start_cluster, 1, has_target=False),
    row(
        "move the data away on a host",
        partial(move_data_away, "var/lib/danube-raft", 'mv -T "$data"'),
        6,
        has_target=False,
    ),
    row("move the data away in a pod", partial(move_data_away, "data/node", "mv -T /data/node"), 2, has_target=False),
    row("export a log history", export_log_history, 3),
    row("swap back by renaming", swap_back_by_renaming, 5),
    row("swap back with a snapshot", swap_back_with_snapshot, 3),
    row("replace the program", replace_program, 2, has_target=False),
    row("put the program back", put_program_back, 2, has_target=False),
]
