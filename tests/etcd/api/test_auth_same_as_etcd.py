"""Random changes of users and roles, and requests of those users, get the same responses as from a real etcd."""

import itertools
import random
import re
import subprocess
from base64 import b64encode
from contextlib import contextmanager

import pytest

from tests.etcd.api.calls import call
from tests.etcd.api.random_requests import REQUESTS, SEED, guarded_write
from tests.etcd.api.single_servers import running_node
from tests.etcd.api.user_session import Session
from tests.support.etcd.hosts import (
    real_etcd,
)
from tests.support.etcd.real_etcd_versions import installed_program
from tests.support.nodes.real_node import START_S

pytestmark = [pytest.mark.process, pytest.mark.timeout(600 + REQUESTS // 10)]
KEYS = (b"a", b"b", b"b\0", b"c", b"d")
USERS = ("ann", "bob")
ROLES = ("one", "two")


class AuthRequests(random.Random):
    """Few names and keys, so that permissions overlap and touch."""

    def keys(self):
        key = self.choice(KEYS)
        return {"key": key, "range_end": self.choice([b"", b"", b"\0", *(end for end in KEYS if end > key)])}

    def auth_change(self):
        user, role = self.choice([*USERS * 4, "none", ""]), self.choice([*ROLES * 4, "none", ""])
        grant = "RoleGrantPermission", {"name": role, "perm": {"permType": self.randrange(3), **self.keys()}}
        method, request = self.choice(
            [
                *[grant, ("UserGrantRole", {"user": user, "role": role})] * 3,
                *[
                    ("RoleRevokePermission", {"role": role, **self.keys()}),
                    ("RoleAdd", {"name": self.choice([*ROLES, ""])}),
                ]
                * 2,
                ("UserRevokeRole", {"name": user, "role": role}),
                ("RoleDelete", {"role": self.choice([role, "root", "none"])}),
                ("UserGet", {"name": user or "none"}),
                ("RoleGet", {"role": self.choice([role, "root"])}),
                ("UserList", {}),
                ("RoleList", {}),
                ("UserDelete", {"name": self.choice(["root", "none", ""])}),
                ("UserRevokeRole", {"name": "root", "role": "root"}),
                ("UserAdd", {"name": self.choice([*USERS, ""]), "options": {"no_password": True}}),
                ("AuthStatus", {}),
                ("RoleGrantPermission", {"name": role}),
                ("RoleGrantPermission", {"name": "one", "perm": {"key": b"b", "range_end": b"a"}}),
            ]
        )
        return f"Auth/{method}", request

    def data_request(self):
        put = {"key": self.choice(KEYS), "prev_kv": self.random() < 0.3, "lease": self.choice([0, 0, 1, 2])}
        delete, read = {**self.keys(), "prev_kv": self.random() < 0.3}, self.keys()
        step = self.choice([{"request_put": put}, {"request_delete_range": delete}, {"request_range": read}])
        nested = self.choice([step, {"request_txn": {"failure": [step]}}])
        return self.choice(
            [
                ("KV/Put", put),
                ("KV/Put", put),
                ("KV/DeleteRange", delete),
                ("KV/Range", read),
                ("KV/Txn", {"compare": [self.keys()] * self.randrange(2), "success": [nested]}),
                ("KV/Txn", guarded_write(put["key"], self.randrange(2), {"request_put": {"key": put["key"]}})),
                ("Watch/Watch", {"create_request": read}),
                ("Lease/LeaseKeepAlive", {"ID": self.choice([1, 2])}),
                ("Lease/LeaseTimeToLive", {"ID": self.choice([1, 2]), "keys": self.random() < 0.5}),
                ("Lease/LeaseLeases", {}),
            ]
        )


def normalize_response(response):
    """Remove whatever depends on time or has no defined order. etcd nests the error of a JSON stream."""
    response = response.get("error", response)
    lists = {name: sorted(response[name], key=str) for name in ("keys", "leases", "perm") if name in response}
    return {
        name: value for name, value in response.items() if name not in ("TTL", "http", "http_code", "grpc_code")
    } | lists


def create_sessions(address):
    anonymous = Session(address)
    for name in ("root", *USERS):
        anonymous.call_ok("Auth/UserAdd", name=name, password="secret")
    for role in ("root", *ROLES):
        anonymous.call_ok("Auth/RoleAdd", name=role)
    for lease in (1, 2):
        anonymous.call_ok("Lease/LeaseGrant", ID=lease, TTL=10_000)
    anonymous.call_ok("Auth/UserGrantRole", user="root", role="root")
    anonymous.call_ok("Auth/AuthEnable")
    logins = {name: anonymous.login(name) for name in ("root", *USERS)}
    return logins | {"anonymous": anonymous, "forger": Session(address, "forged.1")}


def is_ambiguous_regrant(root, request):
    """Whether etcd may duplicate a permission instead of replacing it.

    See "Repeated grants" in docs/from-etcd/differences.md.
    """
    key, end = (b64encode(request["perm"][field]).decode() for field in ("key", "range_end"))
    granted = root.with_transport("grpc")("Auth/RoleGet", role=request["name"]).get("perm", ())
    ends = [permission.get("range_end", "") for permission in granted if permission["key"] == key]
    return end in ends and len(ends) > 1


def is_denied_for_an_unused_lease(request, ours, theirs):
    """Whether only etcd denied a put with a lease that did not run ("Leases in transactions" in the same table)."""
    has_lease = re.search(r"'request_put': .*'lease': [12]", str(request))
    return has_lease and theirs.get("code") == 7 and "header" in ours and "response_put" not in str(ours)


def test_random_requests_of_several_users_match_etcd(tmp_path):
    requests = AuthRequests(SEED)
    with real_etcd(tmp_path, 1) as etcd, running_node(tmp_path) as (_, address):
        servers = create_sessions(address), create_sessions(etcd.addresses[0])
        for number in range(REQUESTS):
            is_change = requests.random() < 0.3
            method, request = requests.auth_change() if is_change else requests.data_request()
            user = requests.choice([*["root"] * (40 if is_change else 2), *USERS * 6, "anonymous", "forger"])
            transport = requests.choice(["grpc", "json"])
            if "perm" in request and is_ambiguous_regrant(servers[1]["root"], request):
                continue
            ours, theirs = (
                normalize_response(each[user].with_transport(transport)(method, **request)) for each in servers
            )
            assert ours == theirs or is_denied_for_an_unused_lease(request, ours, theirs), (
                f"seed {SEED}, request {number}: {user} {method} {request} over {transport}"
            )


def test_granting_or_revoking_empty_role_name_returns_same_error_as_etcd(tmp_path):
    with real_etcd(tmp_path, 1) as etcd, running_node(tmp_path) as (_, address):
        servers = create_sessions(address), create_sessions(etcd.addresses[0])
        for method, field in (("Auth/UserGrantRole", "user"), ("Auth/UserRevokeRole", "name")):
            for caller, user in itertools.product(("root", "ann"), ("none", "ann", "")):
                ours, theirs = (each[caller].with_transport("grpc")(method, **{field: user}) for each in servers)
                assert ours == theirs, (caller, method, user)


@contextmanager
def running_process(*command):
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def test_etcdctl_watch_logs_in_again_after_auth_changes(tmp_path):
    with running_node(tmp_path) as (_, address):
        etcdctl = installed_program("bin/etcdctl"), f"--endpoints={address}", "--command-timeout=30s"
        subprocess.run([*etcdctl, "user", "add", "root:secret"], check=True, timeout=START_S)
        call(address, "KV/Put", {"key": b"k", "value": b"0"})
        with running_process(*etcdctl, "--user=root:secret", "watch", "k", "--rev=1") as watch:

            def next_value():
                return [watch.stdout.readline() for _ in range(3)][-1].strip()

            assert next_value() == "0"
            subprocess.run([*etcdctl, "auth", "enable"], check=True, timeout=START_S)
            root = Session(address).login("root")
            root.call_ok("KV/Put", key=b"k", value=b"1")
            assert next_value() == "1"
            root.call_ok("Auth/UserChangePassword", name="root", password="secret")
            root.login("root").call_ok("KV/Put", key=b"k", value=b"2")
            assert next_value() == "2"
