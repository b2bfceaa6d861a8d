"""Loads the PEM files that etcd reads and OpenSSL does not, such as files with empty lines inside a block.

OpenSSL always gets the file itself first. Only if it fails does it get a copy whose blocks are laid out anew. The copy
keeps all other text, so a truncated or corrupt block is still an error, and a block that is commented out stays so.

The copy may hold a private key. It has no name in any directory, and only its owner can read it.
"""

from __future__ import annotations

import os
import re
import ssl
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import IO, TypeVar

_LINE_CHARS = 64
_BLOCK_PATTERN = re.compile(
    rb"^(?P<begin>(?:\xef\xbb\xbf)?-----BEGIN (?P<label>[A-Z0-9 ]+)-----)[ \t\r]*\n"
    # Headers mean nothing, except for those of an encrypted key.
    rb"(?:(?!Proc-Type|-----)[^\n:]*:.*\n)*+"
    rb"(?P<body>[A-Za-z0-9+/= \t\r\n]*\n)"
    rb"(?P<end>-----END (?P=label)-----)[ \t\r]*$",
    re.MULTILINE,
)

Result = TypeVar("Result")


def normalize_pem(pem: bytes) -> bytes:
    """Rewrite each complete block in the strict layout of RFC 7468, and leave all other text as it is."""
    return _BLOCK_PATTERN.sub(_format_block, pem)


def _format_block(block: re.Match[bytes]) -> bytes:
    body = b"".join(block["body"].split())
    lines = [body[offset : offset + _LINE_CHARS] for offset in range(0, len(body), _LINE_CHARS)]
    return b"\n".join([block["begin"], *lines, block["end"]])


def load_pem_files(load: Callable[..., Result], *paths: str) -> Result:
    """Call `load` with the paths, and again with normalized copies if OpenSSL rejects the files. Raises OSError."""
    try:
        return load(*paths)
    except ssl.SSLError:
        # A pipe cannot be read again.
        originals = {path: Path(path).read_bytes() for path in paths if Path(path).is_file()}
        copies = {path: copy for path, pem in originals.items() if (copy := normalize_pem(pem)) != pem}
        if not copies:
            raise

    with ExitStack() as stack:
        copy_paths = {}
        for path, pem in copies.items():
            file = stack.enter_context(_create_private_file())
            file.write(pem)
            file.flush()
            copy_paths[path] = f"/proc/self/fd/{file.fileno()}"
        return load(*(copy_paths.get(path, path) for path in paths))


def _create_private_file() -> IO[bytes]:
    """Return a file without a name, in memory if possible. The `ssl` module reads a private key only from a file."""
    try:
        descriptor = os.memfd_create("pem")
    except (AttributeError, OSError):
        # Some builds of Python lack the call, and some sandboxes forbid it.
        return tempfile.TemporaryFile()
    os.fchmod(descriptor, 0o600)
    return os.fdopen(descriptor, "wb")
