#!/usr/bin/env python3
"""Makes the brokers of a Danube checkout keep their metadata in danube-raft.

The broker's dependency `danube-raft` is pointed at a crate of ours with the same names. That crate and the Rust client
are copied into the checkout, where Danube's Dockerfile finds them. The Dockerfile loses the option `--locked`, because
Cargo must add both to Cargo.lock. Cargo keeps the versions that are already locked.

No source file of Danube changes. Running the command again replaces the copy, and completes an interrupted run.
"""

import argparse
import re
import shutil
import sys
import tomllib
from pathlib import Path

CRATE = Path(__file__).resolve().parent / "crate"
CLIENT = CRATE.parents[2] / "clients/rust"
CRATE_NAME = "danube-raft-external"
BROKER_MANIFEST = "danube-broker/Cargo.toml"
DEPENDENCY = f'danube-raft = {{ package = "{CRATE_NAME}", path = "../{CRATE_NAME}" }}'

OLDEST_RELEASE = (0, 22)
"""Earlier releases have no transactions in their `MetadataStore`."""


class CheckoutError(Exception):
    """The crate does not fit the checkout."""


def read_text(path: Path) -> str:
    """Return the content of a file with its own line endings."""
    return path.read_bytes().decode()


def replace_text(path: Path, content: str) -> None:
    """Replace a file atomically."""
    temporary = path.with_name(f"{path.name}.new")
    temporary.write_bytes(content.encode())
    shutil.copymode(path, temporary)
    temporary.replace(path)


def check_release(manifest: str) -> None:
    """Raise CheckoutError if the broker is older than the crate supports."""
    version = tomllib.loads(manifest).get("package", {}).get("version")
    numbers = re.match(r"(\d+)\.(\d+)", str(version))
    if numbers and (int(numbers[1]), int(numbers[2])) < OLDEST_RELEASE:
        raise CheckoutError(
            f"it is Danube {version}, and this patch needs {OLDEST_RELEASE[0]}.{OLDEST_RELEASE[1]}.0 or newer. "
            "For Danube 0.15.1, use the patch of danube-raft 0.12.0"
        )


def redirect_dependency(manifest: str) -> str:
    """Return the broker's manifest with our crate in place of Danube's."""
    new_manifest, count = re.subn(r"(?m)^danube-raft *= *\{[^\r\n]*\}", DEPENDENCY, manifest)
    if count != 1:
        raise CheckoutError(f"{BROKER_MANIFEST} does not have exactly one line `danube-raft = {{…}}`")
    return new_manifest


def client_manifest() -> str:
    """Return the client's manifest without its tests, its profile and its README, which are not copied."""
    manifest = re.sub(r"(?m)^(#|readme =).*\n", "", (CLIENT / "Cargo.toml").read_text("utf-8"))
    sections = re.split(r"(?m)^(?=\[)", manifest)
    kept_sections = [section for section in sections if not section.startswith(("[[", "[dev-", "[profile"))]
    return "".join(kept_sections) + "\n[lib]\ntest = false\ndoctest = false\n"


def copy_files(source: Path, target: Path) -> None:
    """Copy a tree without its timestamps and modes, because it may be read-only."""
    target.mkdir(parents=True, exist_ok=True)
    for path in source.iterdir():
        if path.is_dir():
            copy_files(path, target / path.name)
        else:
            shutil.copyfile(path, target / path.name)


def copy_crate(target: Path) -> None:
    """Replace the copy of the crate and the client. The new timestamps make Cargo rebuild them."""
    if target.exists():
        shutil.rmtree(target)
    copy_files(CRATE, target)
    copy_files(CLIENT / "src", target / "client/src")
    (target / "client/Cargo.toml").write_text(client_manifest(), "utf-8")


def patch(checkout: Path) -> None:
    """Patch a checkout. A CheckoutError leaves it unchanged."""
    manifest_path = checkout / BROKER_MANIFEST
    if not manifest_path.is_file():
        raise CheckoutError(f"it is not a checkout of Danube, because it has no {BROKER_MANIFEST}")
    manifest = read_text(manifest_path)
    check_release(manifest)
    new_manifest = redirect_dependency(manifest)

    # The manifest comes first, so that an interrupted run never leaves a checkout that builds the embedded store.
    replace_text(manifest_path, new_manifest)
    copy_crate(checkout / CRATE_NAME)
    dockerfile = checkout / "Dockerfile"
    if dockerfile.is_file():
        replace_text(dockerfile, re.sub(r"(cargo build .*?) --locked", r"\1", read_text(dockerfile)))


def main() -> None:
    """Patch the checkout that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("checkout", type=Path, help="a directory with the source of Danube")
    checkout = parser.parse_args().checkout
    try:
        patch(checkout)
    except (CheckoutError, OSError, ValueError) as error:
        sys.exit(f"error: cannot patch {checkout}: {error}")
    print(f"patched {checkout}: its brokers now need DANUBE_RAFT_ENDPOINTS")


if __name__ == "__main__":
    main()
