"""The restore steps of docs/operate/recover.md: as root for a node with its own user, and as a trial restore."""

import os
import re
import shlex
import subprocess
import sys
import textwrap
from contextlib import chdir
from pathlib import Path

import pytest

from tests.support.host.other_user import USER, needs_root, public_directory
from tests.support.nodes.real_node import RealNode
from tests.support.suite.skip_policy import PRIVATE_CHECKOUT

RECOVER_GUIDE = Path(__file__).parents[2] / "docs/operate/recover.md"
AS_USER = ("setpriv", f"--reuid={USER.pw_uid}", f"--regid={USER.pw_gid}", "--clear-groups")

pytestmark = pytest.mark.process


class ServiceNode(RealNode):
    """A node that runs as USER."""

    def command(self, *arguments):
        return [*AS_USER, *super().command(*arguments)]


class TrialNode(RealNode):
    """A node that starts with the page's command line, on this test's ports."""

    def __init__(self, data_dir):
        super().__init__(data_dir)
        del self.environment["DANUBE_RAFT_HEALTH_LISTEN"]
        text = RECOVER_GUIDE.read_text().partition("## Test a restore on one machine")[2]
        text = text.replace("127.0.0.1:7660", self.raft_endpoint).replace("127.0.0.1:7790", self.endpoint)
        self.config = textwrap.dedent(re.findall(r"```yaml\n(.*?) *```", text, re.DOTALL)[0])
        lines = re.findall(r"^ +danube-raft (.*?)(?: &&)?$", text, re.MULTILINE)
        self.recover, self._start, self.get = map(shlex.split, lines)

    def command(self, *arguments):
        return super().command(*(self._start if arguments[:2] == ("node", "start") else arguments))


@pytest.fixture
def public_dir():
    with public_directory() as directory:
        yield directory


def documented_script(node, config):
    """The page's commands, with this test's user and paths. The test starts and stops the node in place of systemd."""
    pattern = rf"```sh not run: tests/process/{Path(__file__).name} does it\n(.*?) *```"
    code = textwrap.dedent("".join(re.findall(pattern, RECOVER_GUIDE.read_text(), re.DOTALL)))
    for documented, replacement in {
        "/var/lib/danube-raft": node.data_dir,
        "/etc/danube-raft.yaml": config,
        "-o danube-raft -g danube-raft": f"-o {USER.pw_name} -g {USER.pw_gid}",
        "-u danube-raft -- danube-raft": f"-u {USER.pw_name} -- {sys.executable} -m danube_raft_cli",
        "systemctl": "true",
    }.items():
        assert documented in code
        code = code.replace(documented, str(replacement))
    return code


@needs_root
@pytest.mark.needs_tools("runuser", "setpriv")
@pytest.mark.parametrize("is_link", [False, True], ids=["directory", "link"])
def test_documented_restore_works_for_service_user(public_dir, is_link):
    node, config, home = ServiceNode(public_dir / "data"), public_dir / "node.yaml", public_dir / "home"
    real_dir = public_dir / "volume" if is_link else node.data_dir
    read_as_user = ["setpriv", f"--reuid={USER.pw_uid}", "--clear-groups", f"--regid={USER.pw_gid}", "head"]
    if subprocess.run(
        [*read_as_user, RECOVER_GUIDE, sys.executable, os.__file__], capture_output=True, check=False
    ).returncode:
        pytest.skip(PRIVATE_CHECKOUT)
    config.write_text(f"data_dir: {node.data_dir}\nraft_listen: {node.raft_endpoint}\nclient_listen: {node.endpoint}\n")
    config.chmod(0o644)
    home.mkdir(mode=0o700)
    real_dir.mkdir(mode=0o700)
    if is_link:
        node.data_dir.symlink_to(real_dir)
    os.chown(node.data_dir, USER.pw_uid, USER.pw_gid)
    run_options = {"cwd": home, "env": node.environment, "capture_output": True, "text": True, "timeout": 60}
    with node, node.store() as store:
        store.put("/k", "saved")
        save = ("snapshot", "save", "backup.snap", "--endpoints", node.endpoint)
        subprocess.run([sys.executable, "-m", "danube_raft_cli", *save], check=True, **run_options)
        store.put("/k", "later")

    node.environment["DANUBE_RAFT_EXPECT_DATA"] = "true"
    rejected = node.run("node", "recover", "--config", str(config), "--from", "backup.snap", cwd=home)
    assert rejected.returncode == 2
    assert f"{home} is owned by user root (mode 0700), but this process runs as user nobody" in rejected.stderr

    result = subprocess.run(["bash", "-euc", documented_script(node, config)], check=False, **run_options)
    assert (result.returncode, result.stderr) == (0, "")
    assert "owned by root" not in result.stdout
    assert node.data_dir.resolve() == real_dir
    assert (real_dir.with_suffix(".old") / "identity.json").exists()
    with node, node.store() as store:
        assert store.get("/k").value == "saved"
        store.put("/k", "after the restore")

    repeated = subprocess.run(["bash", "-c", documented_script(node, config)], check=False, **run_options)
    assert repeated.returncode == 2
    with node, node.store() as store:
        assert store.get("/k").value == "after the restore"


def test_documented_restore_rehearsal_leaves_live_cluster_unchanged(tmp_path):
    live = RealNode(tmp_path / "live", cluster_key_file=tmp_path / "cluster.key")
    trial = TrialNode(tmp_path / "trial-data")
    (tmp_path / "trial.yaml").write_text(trial.config)
    as_admin = ("--endpoints", live.endpoint, "--key-file", "admin.key")
    with chdir(tmp_path):
        trial.run("key", "new", check=True)
        with live:
            live.run("put", "/k", '"saved"', *as_admin, check=True)
            live.run("snapshot", "save", "backup.snap", *as_admin, check=True)
            live.run("put", "/k", '"later"', *as_admin, check=True)
            trial.run(*trial.recover, check=True)
            with trial:
                assert trial.run(*trial.get, check=True).stdout == '/k\t"saved"\n'
            assert "later" in live.run("get", "/k", *as_admin, check=True).stdout
