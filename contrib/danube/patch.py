#!/usr/bin/env python3
"""Patches a checkout of Danube, so that its brokers can keep their metadata in danube-raft.

`edits.toml` has one table per path in the checkout. A table either names a file to `copy` there, or has the `sha256` of
Danube's file and a list of `edits`. An edit inserts `text` at the position `at`, and deletes up to the position `to`.
Positions are `[line, column]` in the original, counted from 1, so no line of Danube is quoted. Checksums and positions
ignore the difference between CRLF and LF.

The Rust client is copied into the checkout, where Danube's Dockerfile finds it. A journal in the checkout keeps the
originals, and the checksums of what this command wrote. Every run starts from the originals, and overwrites only those
two kinds of content. A failed run undoes its changes. After SIGKILL, Cargo rejects the checkout until the next run.
"""

import argparse
import fcntl
import hashlib
import json
import os
import re
import shutil
import signal
import sys
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import accumulate
from pathlib import Path
from typing import NotRequired, TypedDict

DANUBE_VERSION = "0.15.1"
PATCH_DIR = Path(__file__).resolve().parent
CLIENT = PATCH_DIR.parents[1] / "clients/rust"
JOURNAL = ".danube-raft-patch.json"
BROKER_MANIFEST = "danube-broker/Cargo.toml"
INVALID_MANIFEST = "The patch was interrupted. Run danube-raft's contrib/danube/patch.py again.\n"

Files = dict[str, str | None]  # Contents by path in the checkout. None is a file that does not exist.


class Edit(TypedDict):
    """One insertion, deletion or replacement."""

    at: list[int]
    to: NotRequired[list[int]]
    text: NotRequired[str]


class FilePatch(TypedDict, total=False):
    """One table of `edits.toml`."""

    copy: str
    sha256: str
    edits: list[Edit]


class JournalEntry(TypedDict):
    """A file's original content, and the checksums that the file may have after the last run."""

    original: str | None
    written: list[str | None]


class CheckoutError(Exception):
    """The patch does not fit the checkout."""


def checksum(content: str | None) -> str | None:
    """Return the SHA-256 of the content with LF line endings."""
    if content is None:
        return None
    return hashlib.sha256(content.replace("\r\n", "\n").encode(errors="surrogateescape")).hexdigest()


def apply_edits(original: str, edits: list[Edit]) -> str:
    """Return the edited text, with the line endings of the original."""
    text = original.replace("\r\n", "\n")
    line_offsets = [0, *accumulate(len(line) + 1 for line in text.split("\n"))]
    limit = len(text)
    for edit in reversed(edits):
        start, end = (line_offsets[line - 1] + column - 1 for line, column in (edit["at"], edit.get("to", edit["at"])))
        assert start <= end <= limit, f"edits overlap or are out of order: {edit}"
        text, limit = text[:start] + edit.get("text", "") + text[end:], start
    return text.replace("\n", "\r\n") if "\r\n" in original else text


def load_patch() -> dict[str, FilePatch]:
    """Return the tables of `edits.toml`. Each `copy` is relative to `PATCH_DIR`."""
    return tomllib.loads((PATCH_DIR / "edits.toml").read_text("utf-8"))


def client_files() -> Files:
    """Return the client's library as a crate of Danube's workspace, without the tests and programs."""
    sections = re.split(
        r"(?m)^(?=\[)", re.sub(r"(?m)^(#|readme =).*\n", "", (CLIENT / "Cargo.toml").read_text("utf-8"))
    )
    manifest = "".join(section for section in sections if not section.startswith(("[[", "[dev-", "[profile")))
    # With a version range, Cargo would add a second danube-core, whose traits the broker does not accept.
    manifest = re.sub(r'(?m)^(danube-core = \{ )version = "[^"]*"', r'\1path = "../danube-core"', manifest)
    files: Files = {"danube-raft-client/Cargo.toml": manifest + "\n[lib]\ntest = false\ndoctest = false\n"}
    for source in sorted(CLIENT.glob("src/**/*.rs")):
        if not source.is_relative_to(CLIENT / "src/bin"):
            files[f"danube-raft-client/{source.relative_to(CLIENT).as_posix()}"] = source.read_text("utf-8")
    return files


class Checkout:
    """A directory with Danube's source, and its journal."""

    def __init__(self, root: Path) -> None:
        self.root = root
        if not (root / BROKER_MANIFEST).is_file():
            raise CheckoutError(f"it is not a checkout of Danube, because it has no {BROKER_MANIFEST}")
        try:
            self.journal: dict[str, JournalEntry] = json.loads(self.read(JOURNAL) or "{}")
        except ValueError as error:
            raise CheckoutError(f"{JOURNAL} is corrupt. Patch a new checkout") from error

    def read(self, path: str) -> str | None:
        file = self.root / path
        return file.read_bytes().decode(errors="surrogateescape") if file.exists() else None

    def write(self, path: str, content: str | None) -> None:
        """Replace or delete a file atomically."""
        file, temporary = self.root / path, self.root / ".danube-raft-patch.tmp"
        try:
            if content is None:
                file.unlink(missing_ok=True)
            elif content != self.read(path):
                file.parent.mkdir(parents=True, exist_ok=True)
                temporary.write_bytes(content.encode(errors="surrogateescape"))
                if file.exists():
                    shutil.copymode(file, temporary)
                temporary.replace(file)
        finally:
            temporary.unlink(missing_ok=True)

    def read_original(self, path: str) -> str | None:
        """Return a file as it was before this command wrote it, or as it is if anything else wrote it."""
        content, entry = self.read(path), self.journal.get(path)
        return entry["original"] if entry and checksum(content) in entry["written"] else content

    def plan(self, patch: dict[str, FilePatch]) -> Files:
        """Return the patched files, and the originals of the files that only an earlier run needed."""
        files = client_files()
        differing = [
            path
            for path in sorted({*patch, *files})
            if checksum(self.read_original(path)) != patch.get(path, {}).get("sha256")
        ]
        if differing:
            raise CheckoutError("\n  ".join([f"{self.explain_mismatch()}. These files differ:", *differing]))
        for path, file in patch.items():
            if "copy" in file:
                files[path] = (PATCH_DIR / file["copy"]).read_text("utf-8")
            else:
                files[path] = apply_edits(self.read_original(path) or "", file["edits"])
        return {path: self.read_original(path) for path in self.journal} | files

    def explain_mismatch(self) -> str:
        manifest = self.read_original(BROKER_MANIFEST) or ""
        version = re.search(r'(?m)^version = "(.*?)"', manifest)
        if version and version[1] != DANUBE_VERSION:
            return f"it is Danube {version[1]}, and the patch is for {DANUBE_VERSION}"
        if "danube-raft-client" in manifest and not self.journal:
            return f"it was patched by hand, or has lost {JOURNAL}. Keep building it as before, or patch a new checkout"
        return f"it has changes that are not in Danube {DANUBE_VERSION}. Revert them, or patch a new checkout"

    def update(self, files: Files) -> int:
        """Write all files or none, and return how many have changed."""
        changes = {path: content for path, content in files.items() if checksum(content) != checksum(self.read(path))}
        if not changes:
            return 0
        previous = {path: self.read(path) for path in (*changes, BROKER_MANIFEST)}
        previous_journal, journal = self.read(JOURNAL), dict(self.journal)
        for path, content in previous.items():
            written = [checksum(text) for text in (content, files[path], INVALID_MANIFEST)]
            journal[path] = {"original": self.read_original(path), "written": written}
        try:
            self.write(JOURNAL, json.dumps(journal, indent=1, sort_keys=True) + "\n")
            self.write_all(previous | changes)
        except BaseException:
            if any(self.read(path) != content for path, content in previous.items()):
                self.write_all(previous)
            self.write(JOURNAL, previous_journal)
            raise
        return len(changes)

    def write_all(self, files: Files) -> None:
        # Half a patch might compile, so the manifest is invalid until all other files are written.
        self.write(BROKER_MANIFEST, INVALID_MANIFEST)
        for path in sorted(files, key=lambda path: path == BROKER_MANIFEST):
            self.write(path, files[path])


@contextmanager
def lock_checkout(root: Path) -> Iterator[Checkout]:
    """Wait for any other run in this directory, whose rollback would undo this run's changes."""
    directory = os.open(root, os.O_RDONLY)
    try:
        fcntl.flock(directory, fcntl.LOCK_EX)
        yield Checkout(root)
    finally:
        os.close(directory)


def main() -> None:
    """Patch the checkout that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("checkout", type=Path, help=f"a directory with the source of Danube {DANUBE_VERSION}")
    arguments = parser.parse_args()
    try:
        with lock_checkout(arguments.checkout) as checkout:
            count = checkout.update(checkout.plan(load_patch()))
    except (CheckoutError, OSError, KeyboardInterrupt) as error:
        sys.exit(f"error: cannot patch {arguments.checkout}: {str(error) or 'interrupted'}")
    print(f"patched {checkout.root}; files changed: {count}")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    main()
