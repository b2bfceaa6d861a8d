"""Saves an installed copy of the product the seconds that compiling it would take."""

import filecmp
import os
import shutil
from importlib.util import cache_from_source
from pathlib import Path

ROOT = Path(__file__).parents[3]
SOURCE_DIRS = {"danube_raft": ROOT / "danube_raft", "danube_raft_cli": ROOT / "cli"}


def copy_bytecode(packages_dir):
    """Give each module in this directory the bytecode of the checkout, if their sources are equal."""
    for package, source_dir in SOURCE_DIRS.items():
        for module in (packages_dir / package).rglob("*.py"):
            source = source_dir / module.relative_to(packages_dir / package)
            bytecode, copy = Path(cache_from_source(source)), Path(cache_from_source(module))
            if bytecode.exists() and filecmp.cmp(source, module, shallow=False):
                copy.parent.mkdir(exist_ok=True)
                shutil.copyfile(bytecode, copy)
                # Bytecode is valid only for a source with the same modification time.
                os.utime(module, ns=(source.stat().st_mtime_ns,) * 2)
