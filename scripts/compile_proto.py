"""Compiles the `.proto` files of the etcd API into the descriptor set that `danube_raft.etcd.api.messages` loads.

The descriptor set is committed, so only contributors who change a `.proto` file need `protoc`. With `--check`, the
script writes nothing and fails if the committed file is stale. Without `protoc` it is skipped, unless `CI=true`.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from google.protobuf.descriptor_pb2 import FileDescriptorSet

SOURCES = Path(__file__).resolve().parent.parent / "danube_raft" / "etcd" / "api" / "proto"
TARGET = SOURCES / "descriptors.binpb"


def compile_sources(protoc: str) -> FileDescriptorSet:
    """Run protoc. In the result, every file comes after the files that it imports."""
    names = sorted(path.name for path in SOURCES.glob("*.proto"))
    with tempfile.TemporaryDirectory() as directory:
        output = Path(directory) / TARGET.name
        command = (protoc, "--proto_path=.", "--include_imports", f"--descriptor_set_out={output}", *names)
        if subprocess.run(command, cwd=SOURCES, check=False).returncode:  # noqa: S603 -- protoc on the project's own files
            sys.exit(f"error: protoc failed to compile the files in {SOURCES}")
        return FileDescriptorSet.FromString(output.read_bytes())


def is_current(compiled: FileDescriptorSet) -> bool:
    """Compare parsed descriptors, because their encoding may differ between versions of protoc."""
    return TARGET.exists() and FileDescriptorSet.FromString(TARGET.read_bytes()) == compiled


def main() -> None:
    protoc = shutil.which("protoc")
    if protoc is None:
        if os.environ.get("CI") == "true":
            sys.exit("error: cannot compile the .proto files: protoc is not installed, and CI=true requires it")
        print("skipped: compiling the .proto files, because protoc is not installed", file=sys.stderr)  # noqa: T201 -- a script reports to its user
        return
    compiled = compile_sources(protoc)
    if is_current(compiled):
        return
    if "--check" in sys.argv:
        sys.exit(f"error: {TARGET.name} is out of date with the .proto files; run scripts/fix")
    TARGET.write_bytes(compiled.SerializeToString(deterministic=True))


if __name__ == "__main__":
    main()
