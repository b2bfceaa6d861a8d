"""Records what a crash would leave of a directory, before every `os` call with which this process changes a disk.

An image maps each name to the content of a file, or to the image of a directory. There are three images per step:

- after a kill: everything that was written;
- after a power failure: only the names and the content that were fsynced;
- a mixture: all names, but only the content that was fsynced.

A rename is atomic, as in every journaling file system. Unlike `crash_image.py`, this needs no child process, and it
covers `renameat2`, because an fsync always follows that call.
"""

import os
from pathlib import Path

import pytest

CHANGING_CALLS = ("open", "pwrite", "ftruncate", "mkdir", "rmdir", "replace", "unlink")


def read_image(path):
    """`path` is a `Path` or an `os.DirEntry`, which is several times faster."""
    if path.is_dir():
        return {child.name: read_image(child) for child in sorted(os.scandir(path), key=lambda child: child.name)}
    with open(path, "rb", buffering=0) as file:  # noqa: PTH123
        return file.read()


def write_image(path, image):
    if isinstance(image, bytes):
        path.write_bytes(image)
        return
    path.mkdir()
    for name, child in image.items():
        write_image(path / name, child)


class DirectoryRecorder:
    """A context manager. The content of `root` counts as durable when it is entered."""

    def __init__(self, root):
        self.images = []
        self._root = root
        self._patch = pytest.MonkeyPatch()
        self._open = os.open
        self._durable = {}
        """By inode: the content of a file, or the inodes of a directory by name."""
        self._descriptors = {}
        """Keeps the file system from reusing an inode."""
        self._directory_inodes = set()

    def __enter__(self):
        for path in (self._root, *self._root.rglob("*")):
            self._sync(path)
        for name in CHANGING_CALLS:
            self._patch.setattr(os, name, self._wrap(getattr(os, name)))
        for name in ("fsync", "fdatasync"):
            self._patch.setattr(os, name, self._wrap(lambda fd: self._sync(Path(f"/proc/self/fd/{fd}").readlink())))
        return self

    def __exit__(self, *_):
        self._patch.undo()
        self._record()
        for descriptor in self._descriptors.values():
            os.close(descriptor)

    def read_durable_image(self):
        return self._read_durable(self._inode(self._root))

    def _wrap(self, call):
        def wrapped(*args, **kwargs):
            self._record()
            return call(*args, **kwargs)

        return wrapped

    def _record(self):
        for image in (read_image(self._root), self.read_durable_image(), self._read_mixture(self._root)):
            if image not in self.images:
                self.images.append(image)

    def _inode(self, path):
        inode = path.stat().st_ino
        if inode not in self._descriptors:
            self._descriptors[inode] = self._open(path, os.O_PATH)
            if path.is_dir():
                self._directory_inodes.add(inode)
        return inode

    def _sync(self, path):
        if not path.is_dir():
            self._durable[self._inode(path)] = path.read_bytes()
            return
        entries = {child.name: self._inode(child) for child in path.iterdir()}
        for inode in self._directory_inodes & self._durable.keys():
            self._durable[inode] = {
                name: child for name, child in self._durable[inode].items() if child not in entries.values()
            }
        self._durable[self._inode(path)] = entries

    def _read_durable(self, inode):
        if inode in self._directory_inodes:
            return {name: self._read_durable(child) for name, child in self._durable.get(inode, {}).items()}
        return self._durable.get(inode, b"")

    def _read_mixture(self, path):
        if path.is_dir():
            return {child.name: self._read_mixture(child) for child in list(os.scandir(path))}
        return self._read_durable(self._inode(path))
