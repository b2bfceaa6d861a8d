"""The possible contents of a disk after a power failure, built from the journal of `crash_shim.c`.

A name is durable if its directory was synced after the name was created. A file's content is durable up to its last
fsync; later data may be present, missing, partial or garbage. If a directory's name is lost, so is everything below it,
synced or not. `CRASH_MODES` lists the outcomes that are applied to a whole directory:

- kept: everything that the processes wrote, as after a plain kill.
- lost: only the durable data.
- halved: all names, and for each file its durable data plus half of the rest.
- garbage: like halved, but with other bytes in place of the unsynced data.

If synced data was overwritten, the part that differs from the synced content is torn or garbled in the same way.
"""

import shutil
from collections import Counter
from random import Random

KEPT, LOST, HALVED, GARBAGE = CRASH_MODES = ("kept", "lost", "halved", "garbage")


class DurableState:
    """The durable state: the content of each file, and the entries of each directory."""

    def __init__(self, shadow):
        self.content = {}
        self.names = {}
        self.directories = {}
        inode_generations = Counter()
        events = shadow / "events"
        for line in events.read_text().splitlines() if events.exists() else []:
            kind, details = line.split(" ", 1)
            if kind == "G":
                inode_generations[int(details)] += 1
            elif kind == "S":
                number, inode, _ = details.split(" ", 2)
                # Inode numbers may be reused.
                file = (int(inode), inode_generations[int(inode)])
                self.content[file] = (shadow / f"{number}.img").read_bytes()
            else:
                path, *names = details.split("|")
                entries = [name.rsplit(":", 1) for name in names]
                self.directories[path] = {name[:-1] for name, _ in entries if name.endswith("/")}
                self.names[path] = {
                    name: (int(inode), inode_generations[int(inode)])
                    for name, inode in entries
                    if not name.endswith("/")
                }
        self._inode_generations = inode_generations

    def synced_content(self, path):
        """The synced content of a file that still has its name; empty if it never was synced."""
        inode = path.stat().st_ino
        return self.content.get((inode, self._inode_generations[inode]), b"")

    def is_reachable(self, directory, root):
        """Whether every directory entry on the path from `root`, which always existed, to `directory` is durable."""
        ancestors = [directory, *directory.parents]
        below_root = ancestors[: ancestors.index(root)]
        return all(path.name in self.directories.get(str(path.parent), ()) for path in below_root)


def build_crash_image(crash_mode, root, durable, target, seed):
    """Create under `target` the files that this kind of crash would leave of `root`."""
    if crash_mode == KEPT:
        shutil.copytree(root, target)
        return
    random = Random(seed)
    for directory in sorted((root, *(path for path in root.rglob("*") if path.is_dir()))):
        if crash_mode == LOST and not durable.is_reachable(directory, root):
            continue
        target_dir = target / directory.relative_to(root)
        target_dir.mkdir(parents=True)
        if crash_mode == LOST:
            for name, file in durable.names.get(str(directory), {}).items():
                (target_dir / name).write_bytes(durable.content.get(file, b""))
            continue
        for path in sorted(directory.iterdir()):
            if path.is_file():
                written, synced = path.read_bytes(), durable.synced_content(path)
                (target_dir / path.name).write_bytes(_tear_content(crash_mode, written, synced, random))


def _tear_content(crash_mode, written, synced, random):
    """`written` is the written content, and `synced` the last synced content."""
    if written == synced:
        return written
    first_difference = next(
        (offset for offset, pair in enumerate(zip(written, synced, strict=False)) if pair[0] != pair[1]), None
    )
    first = min(len(written), len(synced)) if first_difference is None else first_difference
    if crash_mode == HALVED:
        middle = first + (max(len(written), len(synced)) - first) // 2
        return written[:middle] + synced[middle:]
    # The contents may agree again after the difference. Only the most recently written part is in doubt.
    last = len(written)
    while last > first and last <= len(synced) and written[last - 1 : last] == synced[last - 1 : last]:
        last -= 1
    return written[:first] + random.randbytes(last - first) + written[last:]
