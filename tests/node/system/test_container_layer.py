"""A directory on a container's writable layer is told apart from volumes, and from the disks of hosts."""

import os
import re
import subprocess
from pathlib import Path

import pytest

from danube_raft.launch import start
from danube_raft.node.system import container_layer, host
from danube_raft.node.system.container_layer import is_on_container_layer
from tests.support.nodes.node_reports import doctor
from tests.support.nodes.real_node import embedded_node

ID = "5c" * 32
SNAPSHOTS = "/var/lib/containerd/io.containerd.snapshotter.v1"


def overlay(upper_dir):
    return "/", f"overlay overlay rw,lowerdir=/l/A:/l/B,upperdir={upper_dir},workdir=/work"


CONTAINER_ROOTS = {
    "docker": overlay(f"/var/lib/docker/overlay2/{ID}/diff"),
    "docker with another data-root": overlay(rf"/srv/my\040engine/overlay2/{ID}/diff"),
    "podman": overlay(f"/home/a/.local/share/containers/storage/overlay/{ID}/diff"),
    "containerd": overlay(f"{SNAPSHOTS}.overlayfs/snapshots/71/fs"),
    "rootless": ("/", "fuse.fuse-overlayfs fuse-overlayfs rw,user_id=0,group_id=0"),
    "aufs": ("/", "aufs none rw,si=9b4a7642739db39c,dio"),
    "vfs": (f"/var/lib/docker/vfs/dir/{ID}", "ext4 /dev/vda rw"),
    "btrfs": (f"/@/var/lib/docker/btrfs/subvolumes/{ID}", "btrfs /dev/sda2 rw,subvolid=300"),
    "native snapshotter": (f"{SNAPSHOTS}.native/snapshots/9", "xfs /dev/sda1 rw"),
    "zfs": ("/", f"zfs tank/docker/{ID} rw,xattr"),
    "devicemapper": ("/rootfs", f"xfs /dev/mapper/docker-253:0-1234-{ID} rw"),
}
HOST_ROOTS = {
    "disk": ("/", "ext4 /dev/vda rw"),
    "lvm on a host named docker": ("/", "xfs /dev/mapper/docker--vg-root rw"),
    "snapper": ("/@/.snapshots/1/snapshot", "btrfs /dev/sda2 rw,subvol=/@/.snapshots/1/snapshot"),
    "zfs": ("/", "zfs rpool/ROOT/debian rw"),
    "router": overlay("/overlay/upper"),
    "composefs": ("/", "overlay composefs ro,lowerdir+=/run/ostree/.private/cfsroot-lower"),
}


def mountinfo(root, *mount_points):
    lines = [f"{40 + n} 30 8:1 /v {path} rw - ext4 /dev/sda1 rw" for n, path in enumerate(("/proc", *mount_points))]
    return "\n".join([*lines, f"30 1 0:50 {root[0]} / rw,relatime master:1 - {root[1]}", ""])


@pytest.mark.parametrize("driver", CONTAINER_ROOTS)
def test_only_paths_outside_of_mounts_are_on_the_layer(driver):
    text = mountinfo(CONTAINER_ROOTS[driver], "/data", r"/my\040disk", "/srv/node/node.yaml")
    for path in ("/danube-data", "/data2", "/srv/node", "/my"):
        assert is_on_container_layer(path, mountinfo=text), path
    for path in ("/data", "/data/node/1", "/my disk/node"):
        assert not is_on_container_layer(path, mountinfo=text), path


@pytest.mark.parametrize("host", HOST_ROOTS)
def test_host_that_runs_containers_has_no_layer(host):
    container = f"90 30 0:60 / /var/lib/docker/overlay2/{ID}/merged rw - {CONTAINER_ROOTS['docker'][1]}\n"
    assert not is_on_container_layer("/var/lib/danube-raft", mountinfo=mountinfo(HOST_ROOTS[host]) + container)


def test_unknown_mounts_raise_no_alarm():
    assert not is_on_container_layer("/data", mountinfo="")
    assert not is_on_container_layer("/data", pid=1 << 30)


def test_links_and_relative_paths_are_those_of_the_process(tmp_path, monkeypatch):
    """Every root counts as a layer here, so the result says whether a mount covers the path."""
    monkeypatch.setattr(container_layer, "_LAYER_PATTERN", re.compile(""))
    (tmp_path / "to_mount").symlink_to("/proc")
    (tmp_path / "to_root").symlink_to(os.path.relpath("/", tmp_path.resolve()))
    (tmp_path / "loop").symlink_to("loop")
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, cwd=tmp_path) as process:
        assert not is_on_container_layer("to_mount/new", process.pid)
        assert is_on_container_layer("to_mount/../new", process.pid)
        assert is_on_container_layer(Path("to_root/new"), process.pid)
        assert is_on_container_layer("loop", process.pid) == is_on_container_layer(tmp_path)


@pytest.mark.parametrize("is_on_layer", [True, False])
def test_node_warns_in_its_log_and_in_doctor(tmp_path, monkeypatch, caplog, is_on_layer):
    def detect(path):
        text = mountinfo(CONTAINER_ROOTS["docker"], *([] if is_on_layer else [tmp_path]))
        return is_on_container_layer(path, mountinfo=text)

    monkeypatch.setattr(start, "is_on_container_layer", detect)
    monkeypatch.setattr(host, "THIS_HOST", host.THIS_HOST._replace(is_on_container_layer=detect))
    with embedded_node(tmp_path / "data", threads=True) as node:
        assert ("volumes" in dict(doctor(node.endpoint))) == is_on_layer
    assert caplog.text.count(f"{tmp_path}/data is on the container's writable layer") == is_on_layer
