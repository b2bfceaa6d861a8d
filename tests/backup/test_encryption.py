"""Encryption is compatible with the age tool, accepts key files as people save them, and detects any damage."""

import io
import random
import subprocess
import sys

import pytest
from pyrage import x25519

from danube_raft.backup.encryption import decrypt, encrypt, read_identities, read_recipients
from danube_raft.errors import Corrupt, InvalidArgument
from tests.support.backup.s3_server import find_tool

IDENTITY, OTHER_IDENTITY = x25519.Identity.generate(), x25519.Identity.generate()
PUBLIC_KEY = str(IDENTITY.to_public())
FILE_STYLES = {
    "clean": lambda key: f"{key}\n".encode(),
    "no line end": str.encode,
    "BOM and CRLF": lambda key: f"\ufeff# created: today\r\n\r\n{key}\r\n".encode(),
    "UTF-16": lambda key: f"# é\r\n{key}\r\n".encode("utf-16"),
    "spaces and comments": lambda key: b"# Ren\xe9\n" + f"  {key} \t# the on-call key\n\n".encode(),
}


def encrypt_bytes(data, recipients=None):
    return b"".join(encrypt(io.BytesIO(data), recipients or [IDENTITY.to_public()]))


def decrypt_bytes(data, identities=(IDENTITY,)):
    return b"".join(decrypt(io.BytesIO(data), "file", identities))


def run_tool(name, *arguments, data=b""):
    return subprocess.run([find_tool(name), *arguments], input=data, capture_output=True, check=True, timeout=60).stdout


@pytest.mark.needs_tools
@pytest.mark.parametrize("size", [0, 1 << 16, (2 << 20) + 1])
def test_age_tool_reads_and_writes_same_format(tmp_path, size):
    data, identity_file, recipients_file = random.Random(size).randbytes(size), tmp_path / "key", tmp_path / "public"
    run_tool("age-keygen", "--output", identity_file)
    run_tool("age-keygen", "-y", "--output", recipients_file, identity_file)
    encrypted = encrypt_bytes(data, [IDENTITY.to_public(), *read_recipients(recipients_file)])
    assert run_tool("age", "--decrypt", "--identity", identity_file, data=encrypted) == data
    for options in ((), ("--armor",)):
        encrypted = run_tool("age", "--recipients-file", recipients_file, *options, data=data)
        assert decrypt_bytes(encrypted, read_identities(identity_file)) == data


@pytest.mark.slow
@pytest.mark.needs_tools("ssh-keygen")
@pytest.mark.parametrize("key_type", ["ed25519", "rsa"])
def test_ssh_keys_work_unless_they_have_a_passphrase(tmp_path, key_type):
    key, command = tmp_path / "key", ("ssh-keygen", "-q", "-a", "1", "-f", tmp_path / "key")
    subprocess.run([*command, "-t", key_type, "-b", "2048", "-C", "a@b", "-N", ""], check=True, timeout=60)
    encrypted = encrypt_bytes(b"data", read_recipients(tmp_path / "key.pub"))
    assert decrypt_bytes(encrypted, read_identities(key)) == b"data"
    subprocess.run([*command, "-p", "-P", "", "-N", "passphrase"], check=True, timeout=60)
    with pytest.raises(InvalidArgument, match="without a passphrase"):
        read_identities(key)


@pytest.mark.parametrize("style", FILE_STYLES)
def test_key_files_work_as_people_save_them(tmp_path, style):
    (tmp_path / "public").write_bytes(FILE_STYLES[style](PUBLIC_KEY))
    (tmp_path / "key").write_bytes(FILE_STYLES[style](str(IDENTITY)))
    encrypted = encrypt_bytes(b"data", read_recipients(tmp_path / "public"))
    assert decrypt_bytes(encrypted, read_identities(tmp_path / "key")) == b"data"


@pytest.mark.parametrize(
    ("read", "text", "problem"),
    [
        (read_recipients, f"{PUBLIC_KEY}\n{IDENTITY}", "line 2 of .* is a private key"),
        (read_recipients, PUBLIC_KEY[:-1], "line 1 of .* is not a supported public key"),
        (read_recipients, f"# {PUBLIC_KEY}\n", "contains no key"),
        (read_recipients, "#" * (2 << 20), "is larger than"),
        (read_identities, PUBLIC_KEY, "is a public key"),
        (read_identities, str(IDENTITY)[:-1], "is not a supported private key"),
        (read_identities, "age-encryption.org/v1\n-> scrypt", "is encrypted"),
    ],
    ids=range(7),
)
def test_bad_key_file_is_explained_without_quoting_it(tmp_path, read, text, problem):
    (tmp_path / "keys").write_text(text)
    with pytest.raises(InvalidArgument, match=problem) as failure:
        read(tmp_path / "keys")
    assert str(IDENTITY)[16:-2] not in failure.value.message


@pytest.mark.parametrize("seed", range(3))
def test_mutated_key_files_raise_only_invalid_argument(tmp_path, seed):
    rng = random.Random(seed)
    for _ in range(100):
        read, key = rng.choice(((read_recipients, PUBLIC_KEY), (read_identities, str(IDENTITY))))
        data = bytearray(rng.choice(list(FILE_STYLES.values()))(key))
        offset = rng.randrange(len(data))
        data[offset : offset + rng.randrange(3)] = rng.choice((rng.randbytes(2), b"\nssh-rsa ", b"\n-----BEGIN", b""))
        (tmp_path / "keys").write_bytes(data)
        try:
            assert [str(parsed) for parsed in read(tmp_path / "keys")] == [key]
        except InvalidArgument:
            continue


@pytest.mark.parametrize("seed", range(3))
def test_truncated_or_modified_file_never_decrypts(seed):
    rng = random.Random(seed)
    encrypted = encrypt_bytes(bytes(2 << 16))
    for offset in (rng.randrange(200), rng.randrange(len(encrypted)), len(encrypted) - (1 << 16) - 16):
        with pytest.raises(Corrupt, match="truncated or corrupt"):
            decrypt_bytes(encrypted[:offset])
        with pytest.raises((Corrupt, InvalidArgument)):
            decrypt_bytes(encrypted[:offset] + bytes([encrypted[offset] ^ 1]) + encrypted[offset + 1 :])


def test_wrong_identity_is_not_reported_as_corruption():
    with pytest.raises(InvalidArgument, match="not encrypted to any of these identities"):
        decrypt_bytes(encrypt_bytes(b"data"), [OTHER_IDENTITY])


def test_abandoned_encryption_does_not_block_exit():
    program = (
        "import io; from danube_raft.backup.encryption import *;"
        f"chunks = encrypt(io.BytesIO(bytes(8 << 20)), [parse_recipient({PUBLIC_KEY!r}, '')]); next(chunks)"
    )
    assert subprocess.run([sys.executable, "-c", program], timeout=60, check=False).returncode == 0
