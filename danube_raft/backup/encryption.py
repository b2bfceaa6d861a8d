"""Encrypts and decrypts backups in the age format (https://age-encryption.org/v1), through the library pyrage.

A backup is encrypted to *recipients*, which are public keys. An *identity* is a private key that decrypts it. Files of
either kind have the format of the `age` tool: one key per line, with comments and empty lines. An identity file may
also be an SSH private key without a passphrase.

No message quotes a line of a key file, because a private key may have been passed in place of a public key.
"""

from __future__ import annotations

import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import IO, Any

from danube_raft.backup.location import CHUNK_BYTES
from danube_raft.errors import Corrupt, InvalidArgument
from danube_raft.wire.credentials import decode_key_file
from danube_raft.wire.key_file_access import describe_read_error

MAX_KEY_FILE_BYTES = 1 << 20
SIGNATURES = (b"age-encryption.org/", b"-----BEGIN AGE ENCRYPTED FILE-----")
"""The start of a binary file and of an ASCII-armored file."""
_PRIVATE_KEY_PREFIXES = ("AGE-SECRET-KEY-", "AGE-PLUGIN-", "-----BEGIN")
_PUBLIC_KEY_PREFIXES = ("age1", "ssh-")

AgeKey = Any
"""A recipient or an identity of pyrage, which has no type annotations."""


def _import_pyrage() -> Any:
    try:
        import pyrage  # noqa: PLC0415 -- an optional extra
    except ImportError:
        raise InvalidArgument("encrypted backups require the age extra: pip install 'danube-raft[age]'") from None
    return pyrage


def _read_key_lines(path: Path | None, kind: str) -> list[tuple[str, str]]:
    """Return each line that is not empty or a comment, with its label for messages. Raises InvalidArgument."""
    name = str(path or "stdin")
    try:
        with path.open("rb") if path else nullcontext(sys.stdin.buffer) as file:
            data = file.read(MAX_KEY_FILE_BYTES + 1)
    except OSError as error:
        if "AGE-SECRET-KEY-" in name:
            raise InvalidArgument(f"expected the name of the {kind} file, but got a private key") from None
        raise InvalidArgument(f"cannot read the {kind} file {name}: {describe_read_error(error, path or '')}") from None

    if len(data) > MAX_KEY_FILE_BYTES:
        raise InvalidArgument(f"the {kind} file {name} is larger than {MAX_KEY_FILE_BYTES} bytes")
    if data.startswith(SIGNATURES):
        raise InvalidArgument(f"the {kind} file {name} is encrypted: decrypt it with `age --decrypt` first")

    lines = [
        (f"line {number} of {name}", text)
        for number, line in enumerate(decode_key_file(data).splitlines(), 1)
        if (text := line.partition("#")[0].strip())
    ]
    if not lines:
        raise InvalidArgument(f"the {kind} file {name} contains no key")
    return lines


def parse_recipient(text: str, label: str) -> AgeKey:
    """Parse one public key. `label` says where it is specified. Raises InvalidArgument."""
    pyrage = _import_pyrage()
    # `age-keygen` prints the public key with this prefix.
    text = text.strip().removeprefix("Public key: ")
    if text.upper().startswith(_PRIVATE_KEY_PREFIXES):
        raise InvalidArgument(
            f"{label} is a private key, which must stay off the nodes: specify its public key, which `age-keygen -y` "
            "prints"
        )

    try:
        key_kind = pyrage.ssh if text.startswith("ssh-") else pyrage.x25519
        return key_kind.Recipient.from_str(text)
    except pyrage.RecipientError:
        raise InvalidArgument(
            f"{label} is not a supported public key: expected age1… (X25519), ssh-ed25519 or ssh-rsa"
        ) from None


def read_recipients(path: Path) -> list[AgeKey]:
    """Read a file of public keys. Raises InvalidArgument."""
    return [parse_recipient(text, label) for label, text in _read_key_lines(path, "recipients")]


def read_identities(path: Path | None) -> list[AgeKey]:
    """Read a file of private keys, or stdin if `path` is None. Raises InvalidArgument."""
    pyrage = _import_pyrage()
    lines = _read_key_lines(path, "identity")
    if lines[0][1].startswith("-----BEGIN"):
        try:
            return [pyrage.ssh.Identity.from_buffer("".join(f"{text}\n" for _, text in lines).encode())]
        except pyrage.IdentityError:
            raise InvalidArgument("the identity file is not an Ed25519 or RSA SSH key without a passphrase") from None

    identities = []
    for label, text in lines:
        if text.startswith(_PUBLIC_KEY_PREFIXES):
            raise InvalidArgument(f"{label} is a public key: decryption needs the private key, AGE-SECRET-KEY-1…")
        try:
            identities.append(pyrage.x25519.Identity.from_str(text))
        except pyrage.IdentityError:
            raise InvalidArgument(
                f"{label} is not a supported private key: expected AGE-SECRET-KEY-1… (X25519). For other kinds, "
                "decrypt the backup with `age --decrypt`"
            ) from None
    return identities


def encrypt(source: IO[bytes], recipients: Sequence[AgeKey]) -> Iterator[bytes]:
    """Yield the encrypted content of `source`. Raises OSError."""
    return _iterate_output(lambda output: _import_pyrage().encrypt_io(source, output, list(recipients)))


def decrypt(source: IO[bytes], name: str, identities: Sequence[AgeKey]) -> Iterator[bytes]:
    """Yield the decrypted content of the file `name`, which is intact only if the iteration ends without an error.

    Raises InvalidArgument if no identity matches, and Corrupt.
    """
    pyrage = _import_pyrage()
    try:
        yield from _iterate_output(lambda output: pyrage.decrypt_io(source, output, list(identities)))
    except (pyrage.DecryptError, OSError) as error:
        if "No matching keys" in str(error):
            raise InvalidArgument(f"cannot decrypt {name}: it is not encrypted to any of these identities") from None
        raise Corrupt(f"the encrypted file {name} is truncated or corrupt: {error}") from None


def _iterate_output(write_output: Callable[[IO[bytes]], None]) -> Iterator[bytes]:
    """Yield what `write_output` writes, and then raise its error, if any.

    pyrage writes to a file, so it runs in a thread behind a pipe. Closing the iterator breaks the pipe and stops it.
    """
    read_descriptor, write_descriptor = os.pipe()

    outcome: Future[None] = Future()

    def write_and_close() -> None:
        try:
            with open(write_descriptor, "wb") as output:  # noqa: PTH123 -- a descriptor
                write_output(output)
        except Exception as error:  # noqa: BLE001 -- raised again in the caller's thread
            outcome.set_exception(error)
        else:
            outcome.set_result(None)

    def stop() -> None:
        pipe.close()
        thread.join()

    thread = threading.Thread(target=write_and_close, name="danube-raft-age", daemon=True)
    with open(read_descriptor, "rb") as pipe:  # noqa: PTH123
        thread.start()
        # If the iterator is abandoned, the thread must still leave pyrage before the interpreter shuts down.
        stop_once = weakref.finalize(outcome, stop)
        try:
            yield from iter(partial(pipe.read, CHUNK_BYTES), b"")
        finally:
            stop_once()
    outcome.result(timeout=0)
