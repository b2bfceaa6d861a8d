"""`converted.tar.gz` in a compatibility fixture: a data directory that `danube-raft-etcd` has converted from etcd's.

A real etcd wrote a history, a lease and a user. After the conversion, the node accepted one more write and was killed.
The directory is archived because etcd preallocates 64 MB for its WAL.
"""

import signal
import subprocess
import tarfile
import tempfile
from fnmatch import fnmatch
from pathlib import Path

from tests.support.etcd.hosts import DANUBE_RAFT, Hosts
from tests.support.etcd.real_etcd_versions import ETCD_VERSIONS, etcd_program

ARCHIVE = "converted.tar.gz"
LEASE_ID = 77
LEASE_TTL_S = 1 << 30
ETCD_VALUES = {"key": "new", "leased": "x"}
"""The keys at the conversion. `key` had the value `old` at `OLD_REVISION`."""
OLD_REVISION, CONVERTED_REVISION = 3, 4
NODE_VALUES = ETCD_VALUES | {"later": "written after the conversion"}


def record_converted_dir(fixture_dir, recreated_files):
    """Write the archive, without the files that match a pattern in `recreated_files`."""

    def anonymize(member):
        is_recreated = any(fnmatch(Path(member.name).name, pattern) for pattern in recreated_files)
        member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
        return None if is_recreated else member

    with tempfile.TemporaryDirectory() as scratch, Hosts(Path(scratch), 1) as hosts:
        (host,) = hosts
        hosts.run(etcd_program(ETCD_VERSIONS[-1]))
        host.call("lease/grant", ID=LEASE_ID, TTL=LEASE_TTL_S)
        host.call("auth/user/add", name="root", password="secret")
        host.put("leased", "x", lease=LEASE_ID)
        for value in ("old", "new"):
            host.put("key", value)
        hosts.stop()
        hosts.run(*DANUBE_RAFT)
        host.put("later", NODE_VALUES["later"])
        hosts.stop(signal.SIGKILL)
        with tarfile.open(fixture_dir / ARCHIVE, "w:gz") as archive:
            archive.add(host.data_dir, ".", filter=anonymize)


def unpack_converted_dir(fixture_dir, data_dir):
    """Create `data_dir` from the archive."""
    data_dir.mkdir(parents=True)
    subprocess.run(["tar", "-xzf", fixture_dir / ARCHIVE, "-C", data_dir, "--no-same-owner"], check=True)
