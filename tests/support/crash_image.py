"""The possible contents of a disk after a power failure, built from the journal of `crash_shim.c`.

A name is durable if its directory was synced after the name was created. A file's content is durable up to its last
fsync; later data may be present, missing, partial or garbage. If a directory's name is lost, so is everything below it,
synced or not. `TAILS` lists the outcomes that are applied to a whole directory:

- kept: everything that the processes wrote, as after a plain kill.
- lost: only the durable data.
- halved: all names, and for each file its durable data plus half of the rest.
- garbage: like halved, but with other bytes in place of the unsynced data.

If synced data was overwritten, the part that differs from the synced content is torn or garbled in the same way.
"""

import shutil
from collections import Counter
from random import Random

KEPT, LOST, HALVED, GARBAGE = TAILS = ("kept", "lost", "halved", "garbage")


class Durable:
    """The durable state: the content of each file, and the entries of each directory."""

    def __init__(self, shadow):
        self.content = {}
        self.names = {}
        self.directories = {}
        uses = Counter()
        events = shadow / "events"
        for line in events.read_text().splitlines() if events.exists() else []:
            kind, rest = line.split(" ", 1)
            if kind == "G":
                uses[int(rest)] += 1
            elif kind == "S":
                number, inode, _ = rest.split(" ", 2)
                # Inode numbers may be reused.
                file = (int(inode), uses[int(inode)])
                self.content[file] = (shadow / f"{number}.img").read_bytes()
            else:
                path, *names = rest.split("|")
                found = [name.rsplit(":", 1) for name in names]
                self.directories[path] = {name[:-1] for name, _ in found if name.endswith("/")}
                self.names[path] = {
                    name: (int(inode), uses[int(inode)]) for name, inode in found if not name.endswith("/")
                }
        self._uses = uses

    def of(self, path):
        """The synced content of a file that still has its name; empty if it never was synced."""
        inode = path.stat().st_ino
        return self.content.get((inode, self._uses[inode]), b"")

    def leads_to(self, directory, root):
        """Whether every directory entry on the path from `root`, which always existed, to `directory` is durable."""
        way = [directory, *directory.parents]
        below = way[: way.index(root)]
        return all(each.name in self.directories.get(str(each.parent), ()) for each in below)


def compose(tail, root, durable, target, seed):
    """Create under `target` the files that this kind of crash would leave of `root`."""
    if tail == KEPT:
        shutil.copytree(root, target)
        return
    random = Random(seed)
    for directory in sorted((root, *(path for path in root.rglob("*") if path.is_dir()))):
        if tail == LOST and not durable.leads_to(directory, root):
            continue
        there = target / directory.relative_to(root)
        there.mkdir(parents=True)
        if tail == LOST:
            for name, file in durable.names.get(str(directory), {}).items():
                (there / name).write_bytes(durable.content.get(file, b""))
            continue
        for path in sorted(directory.iterdir()):
            if path.is_file():
                left, safe = path.read_bytes(), durable.of(path)
                (there / path.name).write_bytes(_torn(tail, left, safe, random))


def _torn(tail, left, safe, random):
    """`left` is the written content, and `safe` the last synced content."""
    if left == safe:
        return left
    same = next((at for at, pair in enumerate(zip(left, safe, strict=False)) if pair[0] != pair[1]), None)
    first = min(len(left), len(safe)) if same is None else same
    if tail == HALVED:
        middle = first + (max(len(left), len(safe)) - first) // 2
        return left[:middle] + safe[middle:]
    # The contents may agree again after the difference. Only the most recently written part is in doubt.
    last = len(left)
    while last > first and last <= len(safe) and left[last - 1 : last] == safe[last - 1 : last]:
        last -= 1
    return left[:first] + random.randbytes(last - first) + left[last:]
