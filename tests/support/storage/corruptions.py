"""The kinds of file in a data directory, and the ways to corrupt each.

Each corruption is drawn from a random source and returns a description of what it did. Bit flips are targeted: a file
has *regions*, which are the parts that its reader interprets, and each region gets its own flips. A corruption that
changes no byte is drawn again.
"""

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from danube_raft.storage.durable_mark import SLOT_BYTES, SLOT_OFFSETS
from danube_raft.storage.snapshot_file import FOOTER_BYTES, HEADER_BYTES, SHA_BYTES

PAGE_BYTES = 4_096
SST_FOOTER_BYTES = 53
SST_META_BYTES = 1_200
"""The approximate size of the index, properties and metaindex that precede the footer."""
WAL_HEADER_BYTES = 7
WAL_BLOCK_BYTES = 32 << 10

WAL, SST, MANIFEST = "log: WAL", "log: SST", "log: MANIFEST"
MARK, NEWEST_SNAPSHOT, OLDER_SNAPSHOT = "mark", "newest snapshot", "older snapshot"
LOG_DIR, SNAPSHOTS_DIR, LOG_AND_MARK = "log/, all of it", "snapshots/, all of it", "log/ and mark"

_LOG_FILE_KINDS = {
    "CURRENT": "log: CURRENT",
    "IDENTITY": "log: IDENTITY",
    "LOCK": "log: LOCK",
    "LOG": "log: LOG",
    "rocksdict-config.json": "log: rocksdict-config.json",
}

DIRECTORY_KINDS = (LOG_DIR, SNAPSHOTS_DIR, LOG_AND_MARK)
DELETED, OLD_COPY = "deleted", "old copy"


def paths_by_kind(data_dir):
    """The relative paths that can be corrupted, by kind. A trial picks one path of a kind at random."""
    paths_of_kind = {}
    for path in sorted(path.relative_to(data_dir) for path in data_dir.rglob("*") if path.is_file()):
        paths_of_kind.setdefault(_kind(path), []).append(path)
    snapshots = sorted(paths_of_kind.pop("snapshots", []))
    paths_of_kind |= {NEWEST_SNAPSHOT: snapshots[-1:], OLDER_SNAPSHOT: snapshots[-2:-1]} if snapshots else {}
    paths_of_kind |= {
        LOG_DIR: [Path("log")],
        SNAPSHOTS_DIR: [Path("snapshots")],
        LOG_AND_MARK: [Path("log"), Path(MARK)],
    }
    return paths_of_kind


def _kind(path):
    name = path.name
    if path.parent == Path("snapshots"):
        return "snapshots"
    if path.parent != Path("log"):
        return name
    if name in _LOG_FILE_KINDS:
        return _LOG_FILE_KINDS[name]
    if name.startswith("LOG.old"):
        return _LOG_FILE_KINDS["LOG"]
    return {".log": WAL, ".sst": SST}.get(path.suffix) or f"log: {name.split('-')[0]}"


# ---------------------------------------------------------------- regions


def find_regions(kind, data):
    """The non-empty regions of such a file, by name."""
    size = len(data)
    regions = {}
    if kind in (WAL, MANIFEST):
        regions = _log_record_regions(data)
    elif kind == SST:
        meta = max(size - SST_FOOTER_BYTES - SST_META_BYTES, 0)
        regions = {
            "data": range(meta),
            "index": range(meta, size - SST_FOOTER_BYTES),
            "footer": range(size - SST_FOOTER_BYTES, size),
        }
    elif kind in (NEWEST_SNAPSHOT, OLDER_SNAPSHOT):
        regions = {
            "header": range(HEADER_BYTES),
            "frame head": range(HEADER_BYTES, HEADER_BYTES + 8),
            "payload": range(HEADER_BYTES + 8, size - FOOTER_BYTES),
            "footer": range(size - FOOTER_BYTES, size - SHA_BYTES),
            "SHA-256": range(size - SHA_BYTES, size),
        }
    elif kind == MARK:
        first, second = SLOT_OFFSETS
        regions = {
            "first slot": range(first, first + SLOT_BYTES),
            "second slot": range(second, second + SLOT_BYTES),
            "gap": range(first + SLOT_BYTES, second),
        }
    else:
        regions = {"anywhere": range(size)}
    return {name: region for name, region in regions.items() if len(region) > 0}


def _log_record_regions(data):
    """The regions of a RocksDB log: the parts of one record in the middle, and the last record.

    The format is CRC 4 | length 2 | type 1 | payload, in blocks of 32 KiB.
    """
    starts, offset = [], 0
    while offset + WAL_HEADER_BYTES <= len(data):
        if WAL_BLOCK_BYTES - offset % WAL_BLOCK_BYTES < WAL_HEADER_BYTES:
            offset += WAL_BLOCK_BYTES - offset % WAL_BLOCK_BYTES
            continue
        length = int.from_bytes(data[offset + 4 : offset + 6], "little")
        if data[offset + 6] == 0:
            break
        starts.append(offset)
        offset += WAL_HEADER_BYTES + length
    if not starts:
        return {"anywhere": range(len(data))}
    middle, last = starts[len(starts) // 2], starts[-1]
    next_record = [*starts, offset][len(starts) // 2 + 1]
    return {
        "first record": range(starts[0], [*starts, offset][1]),
        "record's CRC": range(middle, middle + 4),
        "record's length": range(middle + 4, middle + 6),
        "record's type": range(middle + 6, middle + 7),
        "record's payload": range(middle + 7, next_record),
        "last record": range(last, offset),
        "anywhere": range(offset),
    }


# ---------------------------------------------------------------- corruptions


class Corruption(NamedTuple):
    """One kind of corruption. `apply(data, random)` returns the new content and a description."""

    name: str
    apply: Callable


def possible_corruptions(kind, data):
    """Every way to corrupt a file of this kind whose content is `data`."""
    corruptions = [
        Corruption(f"bit flip: {name}", _bit_flipper(region)) for name, region in find_regions(kind, data).items()
    ]
    if data:
        corruptions += [
            Corruption("cut to 0", lambda _data, _random: (b"", "cut to 0 bytes")),
            Corruption("cut in half", _truncate_to_half),
            Corruption("cut by a few", _truncate_few_bytes),
        ]
    if any(data):
        corruptions += [Corruption("page zeroed", _zero_page)]
    corruptions += [Corruption("garbage appended", _append_garbage)]
    return corruptions


def _bit_flipper(region):
    def flip(data, random):
        offset, bit = random.choice(region), random.randrange(8)
        changed = bytearray(data)
        changed[offset] ^= 1 << bit
        return bytes(changed), f"bit {bit} of byte {offset} flipped"

    return flip


def _truncate_to_half(data, _random):
    return data[: len(data) // 2], f"cut to {len(data) // 2} of {len(data)} bytes"


def _truncate_few_bytes(data, random):
    length = max(len(data) - random.randint(1, 16), 0)
    return data[:length], f"cut to {length} of {len(data)} bytes"


def _zero_page(data, random):
    pages = [offset for offset in range(0, len(data), PAGE_BYTES) if any(data[offset : offset + PAGE_BYTES])]
    offset = random.choice(pages)
    page = bytes(len(data[offset : offset + PAGE_BYTES]))
    return data[:offset] + page + data[offset + PAGE_BYTES :], f"page at byte {offset} zeroed"


def _append_garbage(data, random):
    garbage = random.randbytes(random.choice((1, 7, 64, PAGE_BYTES)))
    return data + garbage, f"{len(garbage)} bytes appended to {len(data)}"


def corruption_names(kind, paths, data_dir, old_copy):
    """The names of the corruptions for a kind of file. `old_copy` is an earlier copy of the directory."""
    unique_names = {DELETED: None}
    if kind in DIRECTORY_KINDS:
        # A rollback of the whole disk cannot be detected from the disk alone.
        if kind != LOG_AND_MARK and (old_copy / paths[0]).exists():
            unique_names[OLD_COPY] = None
        return list(unique_names)
    for path in paths:
        data = (data_dir / path).read_bytes()
        unique_names |= dict.fromkeys(corruption.name for corruption in possible_corruptions(kind, data))
        if (old_copy / path).exists() and (old_copy / path).read_bytes() != data:
            unique_names[OLD_COPY] = None
    return list(unique_names)


def corrupt_file(kind, name, data_dir, old_copy, random):
    """Corrupt one file of this kind under `data_dir`, and return a description."""
    paths = paths_by_kind(data_dir)[kind]
    if kind not in DIRECTORY_KINDS:
        paths = [random.choice([path for path in paths if name in corruption_names(kind, [path], data_dir, old_copy)])]
    if name in (DELETED, OLD_COPY):
        for path in paths:
            _remove(data_dir / path)
            if name == OLD_COPY:
                _copy(old_copy / path, data_dir / path)
        return f"{' and '.join(map(str, paths))}: {name}"
    (path,) = paths
    data = (data_dir / path).read_bytes()
    (selected,) = [corruption for corruption in possible_corruptions(kind, data) if corruption.name == name]
    changed, description = selected.apply(data, random)
    assert changed != data, f"{name} changed nothing in {path}"
    (data_dir / path).write_bytes(changed)
    return f"{path}: {description}"


def _copy(source, target):
    if source.is_dir():
        shutil.copytree(source, target)
    else:
        shutil.copy(source, target)


def _remove(path):
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink()
