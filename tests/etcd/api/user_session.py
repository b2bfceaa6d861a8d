"""The calls of a user of the etcd port, and etcd's messages for a failed authentication."""

from base64 import b64encode
from functools import cache

from danube_raft.wire.passwords import hash_password
from tests.etcd.api import calls

NO_USER = "etcdserver: user name is empty"
LOGIN_FAILED = "etcdserver: authentication failed, invalid user ID or password"


@cache
def secret_hash():
    return b64encode(hash_password(b"secret")).decode()


class Session:
    """The calls of one user."""

    def __init__(self, address, token=None, transport="grpc"):
        self.address, self.token, self.transport = address, token, transport
        self.metadata = {} if token is None else {"token": token}

    def __call__(self, method, **request):
        return calls.call(self.address, method, request, self.transport, self.metadata)

    def start(self, method, **request):
        return calls.start_call(self.address, method, request, self.transport, self.metadata)

    def call_ok(self, method, **request):
        response = self(method, **request)
        assert "code" not in response, response
        return response

    def error(self, method, **request):
        response = self(method, **request)
        return response.get("message") or response.get("cancel_reason", "").partition("desc = ")[2]

    def with_transport(self, transport):
        return Session(self.address, self.token, transport)

    def login(self, name, password="secret"):
        return Session(self.address, self.call_ok("Auth/Authenticate", name=name, password=password)["token"])

    def add(self, name, *permissions):
        """Add a user with a role of the same name. A permission is (type, key, range end)."""
        self.call_ok("Auth/UserAdd", name=name, hashedPassword=secret_hash())
        self.call_ok("Auth/RoleAdd", name=name)
        self.call_ok("Auth/UserGrantRole", user=name, role=name)
        for kind, key, end in permissions:
            self.call_ok("Auth/RoleGrantPermission", name=name, perm={"permType": kind, "key": key, "range_end": end})

    def enable_auth(self):
        self.add("root")
        self.call_ok("Auth/AuthEnable")
        return self.login("root")
