"""Tries the swap on a set-up of `swap_setups.py`, as an operator would, with etcd's own client.

A real etcd runs the set-up first. If it is healthy, `danube-raft-etcd --check` runs beside each member. A check that
fails must name a cause that the set-up contains. If all checks pass, the swap must work: the same data and members, a
write through every member, and a rolling restart.

This file is the script that `run_in_namespaces` runs. It reads `setups.json`, and appends to `outcomes.jsonl`.
"""

import json
import re
import select
import shutil
import signal
import socket
import subprocess
import sys
import traceback
from contextlib import ExitStack, closing
from pathlib import Path

from tests.support.etcd.hosts import (
    DANUBE_RAFT,
    READY_MESSAGE,
    inherit_environment,
)
from tests.support.etcd.real_etcd_versions import etcd_program
from tests.support.etcd.setup_certificates import Authority
from tests.support.etcd.swap_setups import INTERFACE_ADDRESSES, Member, list_obstacles
from tests.support.host.namespaces import set_up_namespaces
from tests.support.nodes.real_node import until
from tests.support.nodes.warm_cli import forking_commands, run_warm

UNHEALTHY, SWAPPED, REFUSED = "etcd unhealthy", "swapped", "refused by the check"
FAILED, WRONG_CHECK = "failed after a passed check", "wrong check"
WAIT_S = 30
UNUSED_DESCRIPTORS = 160
"""etcd reserves 150, and connects to its own client port."""


class Trial:
    """The members of one set-up, and their client."""

    def __init__(self, setup, directory):
        directory.mkdir()
        self.setup, self._directory = setup, directory
        self.members = [Member(setup, number, directory / f"host{number}") for number in range(setup["size"])]
        lines = [line for member in self.members for line in member.list_host_lines()]
        Path("/etc/hosts").write_text("\n".join([*lines, "127.0.0.1 localhost\n"]))
        peer_authority = Authority(directory / "peers", setup["peer_certificate"])
        client_authority = Authority(directory / "clients", setup["client_certificate"])
        for member in self.members:
            member.configure_bootstrap(self.members, peer_authority, client_authority)
        self._client_flags, self._check_flag = [], "--check"
        if setup["client_tls"] == "auto":
            self._client_flags = ["--insecure-skip-tls-verify", "--insecure-transport=false"]
        elif setup["client_tls"] != "none":
            self._client_flags = [f"--cacert={client_authority.trusted_file}"]
        if setup["client_tls"].startswith("mutual"):
            certificate = client_authority.issue("root", (), "clientAuth")
            self._client_flags += [f"--cert={certificate.file}", f"--key={certificate.key_file}"]
            self._check_flag += f"={certificate.file}"
        self._write_count = 0

    def close(self):
        for member in self.members:
            member.stop(signal.SIGKILL)

    def _prepare_command(self, member, program):
        arguments, variables = member.render_flags()
        return [*program, *arguments], inherit_environment() | member.variables | variables

    def _start(self, members, program):
        if (limit := self.setup["open_files"]) != "inherited":
            program = ["prlimit", f"--nofile={limit}", *program]
        for member in members:
            member.spawn(*self._prepare_command(member, program))

        def are_serving():
            for member in members:
                assert member.process.poll() is None, f"{member.name} has exited: {member.log[-1_500:]}"
            return all(READY_MESSAGE in member.log for member in members)

        until(are_serving, "the members to serve", WAIT_S)

    def _stop(self, members):
        return [member.stop(wait_s=WAIT_S) for member in members]

    def _call(self, member, *arguments, text=""):
        """Run etcdctl, and return its response. A request is retried, because a busy machine causes elections."""
        command = [etcd_program("3.7", "etcdctl"), f"--endpoints={member.client_url}", *self._client_flags, "-w=json"]
        for _ in range(3):
            result = subprocess.run(
                [*command, *arguments], input=text, capture_output=True, text=True, timeout=WAIT_S, check=False
            )
            if result.returncode == 0:
                return json.loads(result.stdout) if result.stdout.startswith(("{", "[")) else None
        raise AssertionError(f"etcdctl {arguments[0]} failed on {member.name}: {result.stderr[-1_500:]}")

    def _write_through(self, members):
        for member in members:
            self._write_count += 1
            self._call(member, "put", f"write/{self._write_count}", member.name)

    def _read_state(self):
        """What clients see of the cluster and, through each member, of the keys."""
        first, state = self.members[0], {}
        for member in self.members:
            response = self._call(member, "get", "", "--from-key")
            state[f"IDs of {member.name}"] = response["header"]["cluster_id"], response["header"]["member_id"]
            state[f"keys of {member.name}"] = response["header"]["revision"], response.get("kvs", [])
        for row in self._call(first, "member", "list")["members"]:
            state[f"member {row['ID']}"] = row
        if self.setup["data"] == "leases":
            state["leases"] = sorted(lease["id"] for lease in self._call(first, "lease", "list")["leases"])
        elif self.setup["data"] == "users":
            state["roles"] = self._call(first, "user", "get", "app")["roles"]
        return state

    def run_etcd(self):
        """Take etcd through the history of the set-up. Raises AssertionError if it is not healthy then."""
        etcd, first, history = [etcd_program(self.setup["version"])], self.members[0], self.setup["history"]
        self._start([first] if history == "grown" else self.members, etcd)
        if history == "grown":
            for member in self.members[1:]:
                self._call(first, "member", "add", member.name, f"--peer-urls={','.join(member.listed_urls())}")
                self._start([member], etcd)
        elif history == "absent learner":
            url = f"{first.peer_urls[0].rpartition(':')[0]}:2999"
            self._call(first, "member", "add", "absent", "--learner", f"--peer-urls={url}")
        elif history.startswith("moved"):
            for member in self.members:
                member_id = self._call(member, "get", "key")["header"]["member_id"]
                self._call(first, "member", "update", f"{member_id:x}", f"--peer-urls={','.join(member.peer_urls)}")
        first_flags = [dict(member.flags) for member in self.members]
        self._write_data()
        for member in self.members:
            member.change_flags()
        has_new_files = history == "restored" or self.setup["layout"].startswith(("linked", "mode"))
        if has_new_files or first_flags != [member.flags for member in self.members]:
            if history == "restored":
                self._call(first, "snapshot", "save", self._directory / "saved.db")
            self._stop(self.members)
            for member, flags in zip(self.members, first_flags, strict=True):
                if history == "restored":
                    self._restore(member, flags)
                member.change_directory()
            self._start(self.members, etcd)
        if self.setup["data"] != "empty":
            self._write_through(self.members)
        self._etcd_state = self._read_state()
        self._read_beside_idle_clients()
        if self.setup["incident"] == "wiped member":
            self._stop([first])
            first.wipe()
            self._start([first], etcd)
            self._write_through(self.members[1:])

    def _read_beside_idle_clients(self):
        """Use nearly all connections that etcd admits under the limit on open files."""
        if (limit := self.setup["open_files"]) != "inherited":
            member = self.members[0]
            with ExitStack() as stack:
                for _ in range(limit - UNUSED_DESCRIPTORS):
                    client = stack.enter_context(socket.create_connection((member.ip, member.client_port), WAIT_S))
                self._call(
                    member, "get", "key", "--consistency=s", f"--dial-timeout={WAIT_S}s", f"--command-timeout={WAIT_S}s"
                )
                # The read also succeeds once idle connections have timed out, so check the newest one.
                poller = select.poll()
                poller.register(client, select.POLLRDHUP)
                assert not poller.poll(0), f"{member.name} has turned a client away"

    def _restore(self, member, flags):
        shutil.rmtree(member.data_dir)
        shutil.rmtree(member.directory / "wal", ignore_errors=True)
        names = flags.keys() & {"name", "initial-cluster", "initial-advertise-peer-urls", "wal-dir"}
        command = [etcd_program(self.setup["version"], "etcdutl"), "snapshot", "restore", self._directory / "saved.db"]
        command += [f"--data-dir={member.data_dir}", *(f"--{name}={flags[name]}" for name in names)]
        result = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False)
        assert result.returncode == 0, result.stderr

    def _write_data(self):
        first, data = self.members[0], self.setup["data"]
        if data == "leases":
            lease_id = self._call(first, "lease", "grant", "3600")["ID"]
            self._call(first, "put", "leased", "value", f"--lease={lease_id:x}")
        elif data == "users":
            for command in ("user add root:secret", "user add app --no-password", "role add root", "role add app"):
                self._call(first, *command.split())
            for command in ("user grant-role root root", "user grant-role app app", "auth enable"):
                self._call(first, *command.split())
            if not self.setup["client_tls"].startswith("mutual") or "subject of" in self.setup["client_certificate"]:
                self._client_flags.append("--user=root:secret")
        elif data == "compacted":
            self._call(first, "put", "key", "old")
            self._call(first, "compact", str(self._call(first, "del", "key")["header"]["revision"]), "--physical")
        elif data == "large value":
            self._call(first, "put", "large", text="x" * 1_500_000)
        elif data == "near the quota":
            puts = "".join(f"put key/{number} {'x' * 12_000}\n" for number in range(100))
            self._call(first, "txn", text=f"\n{puts}\n\n")
            self._call(first, "defrag")
            database_bytes = self._call(first, "endpoint", "status")[0]["Status"]["dbSize"]
            for member in self.members:
                member.flags["quota-backend-bytes"] = database_bytes + 150_000
        elif data.endswith("long key"):
            self._call(first, "put", "k" * 5_000, "value")
            if data == "deleted long key":
                self._call(first, "del", "k" * 5_000)
        elif data == "reserved key":
            self._call(first, "put", "/danube-raft/users/app", "value")

    def check(self):
        """Run the check beside each member, and return the causes that it has named."""
        planted, named = list_obstacles(self.setup), set()
        for member in self.members:
            command, environment = self._prepare_command(member, (*DANUBE_RAFT, self._check_flag))
            directories = (member.directory, member.data_dir, member.data_dir / "member")
            paths = {path for directory in directories for path in directory.iterdir()}
            result = run_warm(command, timeout=WAIT_S, cwd=member.directory, env=environment)
            output = result.stdout + result.stderr
            assert paths == {path for directory in directories for path in directory.iterdir()}, "files have changed"
            (self._directory / f"check-{member.name}.txt").write_text(output)
            obstacles = re.findall("^obstacle: .*", output, re.MULTILINE)
            assert result.returncode == bool(obstacles), output
            for obstacle in obstacles:
                causes = {cause for cause, pattern in planted.items() if re.search(pattern, obstacle, re.IGNORECASE)}
                assert causes, f"the check of {member.name} names none of {list(planted)}: {obstacle}"
                named |= causes
        return sorted(named)

    def swap(self):
        self._stop(self.members)
        self._start(self.members, DANUBE_RAFT)
        self._assert_state(self._etcd_state)
        self._read_beside_idle_clients()
        self._write_through(self.members)
        for member in self.members:
            assert self._stop([member]) == [0], f"{member.name} did not stop cleanly"
            if len(self.members) == 3:
                self._write_through([self.members[member.number - 1]])
            self._start([member], DANUBE_RAFT)
            self._write_through([member])
        self._assert_state({name: value for name, value in self._etcd_state.items() if not name.startswith("keys")})
        assert self._call(self.members[0], "get", "write/", "--prefix")["count"] == self._write_count

    def _assert_state(self, expected):
        state = self._read_state()
        for name in expected.keys() | {name for name in state if name.startswith("member")}:
            assert state.get(name) == expected.get(name), f"{name}: {state.get(name)}, but was {expected.get(name)}"


def try_setup(setup, directory):
    """Return the outcome, and the causes of a refusal or the details of a failure."""
    with closing(Trial(setup, directory)) as trial:
        outcome = UNHEALTHY
        try:
            trial.run_etcd()
            outcome = WRONG_CHECK
            if causes := trial.check():
                return REFUSED, causes
            outcome = FAILED
            trial.swap()
        except (AssertionError, subprocess.TimeoutExpired):
            return outcome, [traceback.format_exc(limit=-3)[:4_000]]
    return SWAPPED, []


def _run_in_namespace(directory):
    set_up_namespaces(directory)
    for address in INTERFACE_ADDRESSES:
        subprocess.run(["ip", "address", "add", address, "dev", "lo", *["nodad"] * (":" in address)], check=True)
    with forking_commands():
        for name, setup in json.loads((directory / "setups.json").read_text()).items():
            outcome, details = try_setup(setup, directory / name)
            with (directory / "outcomes.jsonl").open("a") as file:
                print(json.dumps([name, outcome, details]), file=file)
            if outcome in (SWAPPED, REFUSED):
                shutil.rmtree(directory / name)


if __name__ == "__main__":
    _run_in_namespace(Path(sys.argv[1]))
