"""The same flags give each kind of client the same access as in a real etcd, with authentication off and on."""

import http.client
import itertools
import ssl
from contextlib import ExitStack, closing, contextmanager

import pytest
from h2.exceptions import ProtocolError

from tests.etcd.api.calls import GrpcCall, JsonCall, start_call
from tests.support.credentials.issuer import EXPIRED
from tests.support.credentials.peer_ca import PeerCa
from tests.support.etcd.endpoint import Endpoint
from tests.support.etcd.hosts import DANUBE_RAFT, Host
from tests.support.etcd.real_etcd_versions import etcd_program
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import until
from tests.support.suite.seeds import sample

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]
HOSTS = "DNS:localhost,IP:127.0.0.1"
TRANSPORTS = ("grpc", "json")
DENIALS = ("permission denied", "user name is empty", "invalid auth token", "user name not found", "CommonName")
UNIMPLEMENTED, UNAVAILABLE = 12, 14
IDENTIFYING_REQUESTS = {"app": ("KV/Range", {"key": b"app"}), "root": ("Auth/UserList", {})}
"""The user `app` may send only the first."""
REQUESTS = [
    *(
        request
        for key in (b"app", b"other")
        for request in (
            ("KV/Range", {"key": key}),
            ("KV/Put", {"key": key}),
            ("KV/DeleteRange", {"key": key}),
            ("KV/Txn", {"compare": [{"key": key}]}),
            ("Watch/Watch", {"create_request": {"key": key}}),
            ("Election/Leader", {"name": key}),
            ("Lock/Unlock", {"key": key}),
        )
    ),
    ("KV/Compact", {"revision": 1 << 40}),
    ("Lease/LeaseGrant", {"TTL": 600}),
    ("Lease/LeaseLeases", {}),
    ("Lease/LeaseRevoke", {"ID": 7}),
    ("Lease/LeaseKeepAlive", {"ID": 7}),
    ("Lease/LeaseTimeToLive", {"ID": 7, "keys": True}),
    ("Cluster/MemberList", {}),
    ("Cluster/MemberRemove", {"ID": 1}),
    ("Cluster/MemberPromote", {"ID": 1}),
    ("Cluster/MemberUpdate", {"ID": 1, "peerURLs": ["https://127.0.0.1:1"]}),
    ("Maintenance/Status", {}),
    ("Maintenance/Alarm", {}),
    ("Maintenance/Alarm", {"action": "DEACTIVATE", "alarm": "NOSPACE", "memberID": 1}),
    ("Maintenance/Hash", {}),
    ("Maintenance/HashKV", {}),
    ("Maintenance/MoveLeader", {"targetID": 1}),
    ("Auth/AuthStatus", {}),
    ("Auth/UserGet", {"name": "app"}),
    ("Auth/RoleGet", {"role": "app"}),
    ("Auth/RoleList", {}),
    ("Auth/RoleAdd", {"name": "app"}),
    ("Auth/UserGrantRole", {"user": "app", "role": "app"}),
]
"""None changes what the others may do."""


@pytest.fixture(scope="module")
def ca(tmp_path_factory):
    """A CA whose directory also has the certificates that it has not issued itself."""
    directory = tmp_path_factory.mktemp("certificates")
    authority = PeerCa(directory / "ca")
    for name in ("server", "root", "app", "stranger", "revoked"):
        authority.issue(name, HOSTS)
    authority.issue("expired", HOSTS, EXPIRED)
    authority.issue("other-host", "DNS:other.test")
    authority.issue("server-only", HOSTS, purposes="serverAuth")
    for name, issuer in (
        ("other-ca", PeerCa(directory / "other")),
        ("revoked-ca", PeerCa(directory / "revoked-issuer", authority)),
    ):
        issuer.issue("root", HOSTS)
        for suffix in (".pem", "-key.pem"):
            (issuer.directory / f"root{suffix}").rename(authority.directory / f"{name}{suffix}")
    authority.revoke("revoked", "revoked-issuer", version=2)  # etcd 3.7 requires this version.
    return authority


CERTIFICATES = (None, "root", "app", "stranger")
BAD_CERTIFICATES = ("revoked", "revoked-ca", "expired", "server-only", "other-ca")


class Server:
    """One of the two servers. `urls` are by a label that is the same for both."""

    def __init__(self, ca, urls):
        self._ca, self.urls = ca, urls
        self._contexts = {}
        self.tokens = {None: None}

    def endpoint(self, label, certificate=None, protocol="http/1.1"):
        if certificate not in self._contexts:
            context = self._contexts[certificate] = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.load_verify_locations(self._ca.root_file)
            if certificate:
                context.load_cert_chain(*(self._ca.directory / f"{certificate}{end}" for end in (".pem", "-key.pem")))
        return Endpoint(self.urls[label], self._contexts[certificate], protocol)

    def log_in(self, label, name, certificate=None):
        request = {"name": name, "password": name}
        return self.call(label, certificate, None, "grpc", "Auth/Authenticate", request)["token"]

    def call(self, label, certificate, login, transport, method, request):
        """The first response or the failure. None if the URL does not serve this client or this protocol."""
        endpoint = self.endpoint(label, certificate, "h2" if transport == "grpc" else "http/1.1")
        try:
            if transport == "grpc":
                call = GrpcCall(endpoint, method, login and {"token": self.tokens[login]})
            else:
                # Without this field, etcd may take the name in its own certificate for the user.
                metadata = {"grpcgateway-accept": "*/*"} | ({"authorization": self.tokens[login]} if login else {})
                call = JsonCall(endpoint, method, metadata)
            with closing(call):
                call.send(request)
                return call.receive()
        except TimeoutError:
            raise
        except (OSError, AssertionError, ValueError, ProtocolError, http.client.HTTPException):
            return None

    def is_admitted(self, *arguments):
        """Whether a request passes the access checks. It may still fail for another reason."""
        response = self.call(*arguments)
        if response is None or response.get("code") == UNIMPLEMENTED or response.get("message") == "Not Found":
            return False
        assert response.get("code") != UNAVAILABLE, (arguments, response)
        return not any(denial in str(response) for denial in DENIALS)

    def enable_authentication(self, label, certificate):
        def send(method, **request):
            response = self.call(label, certificate, None, "grpc", method, request)
            assert "header" in response
            return response

        send("Lease/LeaseGrant", ID=7, TTL=600)
        send("KV/Put", key=b"leased", lease=7)
        for name in ("root", "app"):
            send("Auth/UserAdd", name=name, password=name)
            send("Auth/RoleAdd", name=name)
            send("Auth/UserGrantRole", user=name, role=name)
        send("Auth/RoleGrantPermission", name="app", perm={"permType": "READWRITE", "key": b"app", "range_end": b"apq"})
        send("Auth/AuthEnable")
        self.tokens |= {name: self.log_in(label, name, certificate) for name in ("root", "app")}
        self.tokens["invalid"] = "invalid.1"

    def _select_certificates(self, label, certificates):
        uses_tls = self.urls[label].partition(":")[0].endswith("s")
        return certificates if uses_tls else [None]

    def list_access(self, certificates):
        """The most privileged user as whom each kind of client can act, or None."""
        access = {}
        for label in self.urls:
            names = self._select_certificates(label, certificates)
            for client in itertools.product([label], names, self.tokens, TRANSPORTS):
                if client[2] is None or (client[1] not in BAD_CERTIFICATES and "metrics" not in label):
                    users = itertools.takewhile(
                        lambda user: self.is_admitted(*client, *IDENTIFYING_REQUESTS[user]),  # noqa: B023
                        IDENTIFYING_REQUESTS,
                    )
                    access[client] = [None, *users][-1]
        return access

    def list_routes(self, stride):
        """The HTTP routes that each kind of client can read."""
        clients = [
            (label, name) for label in self.urls for name in self._select_certificates(label, (None, "stranger"))
        ]
        hosts, paths = ("localhost", "other.test"), ("/health", "/metrics", "/version")
        return {
            (label, certificate, host, path)
            for (label, certificate), host, path in sample(list(itertools.product(clients, hosts, paths)), stride)
            if self.endpoint(label, certificate).request(path, headers={"Host": host})[0] == 200
        }


@contextmanager
def running_servers(ca, tmp_path_factory, urls_by_flag, flags):
    """Yield our server and etcd. A URL may contain `{directory}` and the ports `{0}` to `{5}`."""
    flags = {"cert-file": ca.directory / "server.pem", "key-file": ca.directory / "server-key.pem", **flags}
    with ExitStack() as exit_stack:
        members, servers = [], []
        for command in (DANUBE_RAFT, (etcd_program("3.7"), "--unsafe-no-fsync")):
            directory, ports = tmp_path_factory.mktemp("m"), free_ports(6)
            member = exit_stack.enter_context(Host(directory, "a", "https" if "peer-cert-file" in flags else "http"))
            all_urls = {}
            for flag, templates in urls_by_flag.items():
                urls = {label: url.format(*ports, directory=directory) for label, url in templates.items()}
                member.flags[flag] = ",".join(urls.values())
                all_urls |= urls
            member.flags |= {"advertise-client-urls": next(iter(all_urls.values())), "bcrypt-cost": 4, **flags}
            member.start(*command)
            members.append(member)
            servers.append(Server(ca, all_urls))
        for member in members:
            member.await_ready_message()
        yield servers
        members[0].stop()


def compare_access(ours, etcd, certificates):
    """Return the access of each client, after checking that it is the same in both servers."""
    access = etcd.list_access(certificates)
    assert set(ours.list_access(certificates).items()) ^ set(access.items()) == set()
    # Every route has been compared before authentication was enabled.
    stride = 5 if "root" in ours.tokens else 1
    assert ours.list_routes(stride) == etcd.list_routes(stride)
    assert not any(user for (label, *_), user in access.items() if "metrics" in label)
    return access


def test_client_cert_auth_with_mixed_urls_and_peer_certificates(ca, tmp_path_factory):
    urls = {
        "listen-client-urls": {
            "https": "https://127.0.0.1:{0}",
            "http": "http://0.0.0.0:{1}",
            "unix": "unix://{directory}/s",
        },
        "listen-metrics-urls": {"http metrics": "http://127.0.0.1:{2}", "https metrics": "https://127.0.0.1:{3}"},
    }
    flags = {
        "client-cert-auth": "true",
        "trusted-ca-file": ca.root_file,
        "client-crl-file": ca.directory / "crl.der",
        "peer-cert-file": ca.directory / "server.pem",
        "peer-key-file": ca.directory / "server-key.pem",
        "peer-trusted-ca-file": ca.root_file,
        "peer-client-cert-auth": "true",
    }
    with running_servers(ca, tmp_path_factory, urls, flags) as (ours, etcd):
        access = compare_access(ours, etcd, CERTIFICATES + BAD_CERTIFICATES)
        assert access["https", "stranger", None, "json"] == access["http", None, None, "grpc"] == "root"
        assert not any(user for (_, certificate, *_), user in access.items() if certificate in BAD_CERTIFICATES)
        for server in (ours, etcd):
            server.enable_authentication("http", None)
        access = compare_access(ours, etcd, CERTIFICATES + BAD_CERTIFICATES)
        assert access["https", "app", None, "grpc"] == access["https", "root", "app", "grpc"] == "app"
        assert access["https", "root", None, "json"] is access["https", None, "root", "grpc"] is None
        main_clients = [
            ("https", "stranger", None, "grpc"),
            ("http", None, "app", "grpc"),
            ("http", None, None, "grpc"),
        ]
        other_clients = [
            ("https", "app", None, "grpc"),
            ("http", None, "invalid", "grpc"),
            *(("https", name, None, "json") for name in ("app", "stranger")),
            *(("http", None, login, "json") for login in (None, "app", "invalid")),
        ]
        cases = [
            *itertools.product(main_clients, REQUESTS),
            *sample(list(itertools.product(other_clients, REQUESTS)), 7),
        ]
        differences = [
            (*client, *request, is_admitted)
            for client, request in cases
            if (client[3], request[0]) != ("json", "Maintenance/Hash")  # It has no JSON path.
            and (is_admitted := ours.is_admitted(*client, *request)) != etcd.is_admitted(*client, *request)
        ]
        # Only etcd grants a lease to a certificate that names no user.
        assert differences == [("https", "stranger", None, "grpc", "Lease/LeaseGrant", {"TTL": 600}, False)]


def test_allowed_hostname_rejects_other_certificates(ca, tmp_path_factory):
    urls = {"listen-client-urls": {"https": "https://127.0.0.1:{0}"}}
    flags = {"trusted-ca-file": ca.root_file, "client-cert-allowed-hostname": "localhost"}
    with running_servers(ca, tmp_path_factory, urls, flags) as (ours, etcd):
        for server, transport in ((ours, "grpc"), (ours, "json"), (etcd, "grpc")):
            request = None, transport, *IDENTIFYING_REQUESTS["root"]
            names = [name for name in (None, "app", "other-host") if server.is_admitted("https", name, *request)]
            assert names == ["app"]
        # With this flag, etcd's gateway cannot connect to its own gRPC service.
        assert etcd.call("https", "app", None, "json", *IDENTIFYING_REQUESTS["root"])["code"] == UNAVAILABLE


def test_json_client_never_acts_as_the_server_certificate(ca, tmp_path_factory):
    urls = {
        "listen-client-urls": {"https": "https://127.0.0.1:{0}"},
        "listen-client-http-urls": {"http": "http://127.0.0.1:{1}"},
    }
    flags = {"cert-file": ca.directory / "root.pem", "key-file": ca.directory / "root-key.pem"}
    flags |= {"client-cert-auth": "true", "trusted-ca-file": ca.root_file}
    with running_servers(ca, tmp_path_factory, urls, flags) as (ours, _):
        ours.enable_authentication("https", "root")
        status, body = ours.endpoint("http").request("/v3/auth/user/list", "{}")
        assert (status, "user name is empty" in body) == (400, True)


def test_only_idle_tokens_expire_and_their_watches_continue(ca, tmp_path_factory):
    urls = {"listen-client-urls": {"http": "http://127.0.0.1:{0}"}}
    with running_servers(ca, tmp_path_factory, urls, {"auth-token-ttl": 4}) as servers, ExitStack() as exit_stack:
        watches = {}

        def send(server, login, method, **request):
            return server.call("http", None, login, "grpc", method, request)

        for server in servers:
            server.enable_authentication("http", None)
            server.tokens["watcher"] = server.log_in("http", "app")
            # The expiry of this lease marks a time at which the idle tokens have expired.
            send(server, "root", "Lease/LeaseGrant", ID=8, TTL=7)
            send(server, "root", "KV/Put", key=b"app", lease=8)
            request, metadata = {"create_request": {"key": b"app"}}, {"token": server.tokens["watcher"]}
            call = start_call(server.endpoint("http"), "Watch/Watch", request, metadata=metadata)
            watches[server] = exit_stack.enter_context(call)
            assert "canceled" not in watches[server].receive()

        def count_keys():
            return sum(int(send(server, "root", "KV/Range", key=b"app").get("count", 0)) for server in servers)

        until(lambda: count_keys() == 0, "the leases to expire", 30)
        assert all("header" in send(server, "root", "KV/Range", key=b"app") for server in servers)
        for server, watch in watches.items():
            assert "token" in send(server, "root", "Auth/Authenticate", name="root", password="root")
            deletion = watch.receive()
            assert deletion["events"][0]["type"] == "DELETE"
            watch.send({"progress_request": {}})
            assert watch.receive() == {"header": deletion["header"], "watch_id": "-1"}
            for login in ("app", "watcher"):
                assert "invalid auth token" in send(server, login, "KV/Range", key=b"app")["message"]
                response = send(server, login, "Watch/Watch", create_request={"key": b"app"})
                assert "invalid auth token" in response["cancel_reason"]
            watch.send({"create_request": {"key": b"app"}})
            assert "invalid auth token" in watch.receive()["cancel_reason"]
            send(server, "root", "KV/Put", key=b"app")
            assert watch.receive()["events"]


def test_trusted_ca_alone_with_separate_http_urls(ca, tmp_path_factory):
    urls = {
        "listen-client-urls": {"https": "https://127.0.0.1:{0}"},
        "listen-client-http-urls": {"only http": "https://127.0.0.1:{1}"},
    }
    with running_servers(ca, tmp_path_factory, urls, {"trusted-ca-file": ca.root_file}) as (ours, etcd):
        access = compare_access(ours, etcd, (None, "root", "other-ca"))
        assert access["https", "root", None, "grpc"] == access["only http", "root", None, "json"] == "root"
        assert access["https", None, None, "grpc"] is access["only http", "root", None, "grpc"] is None
        for server in (ours, etcd):
            server.enable_authentication("https", "root")
        access = compare_access(ours, etcd, (None, "root", "other-ca"))
        assert [access["https", "root", login, "grpc"] for login in (None, "app")] == [None, "app"]


def test_tls_without_ca_on_shared_port_and_without_gateway(ca, tmp_path_factory):
    urls = {
        "listen-client-urls": {
            "https": "https://127.0.0.1:{0}",
            "http": "http://127.0.0.1:{0}",
            "unixs": "unixs://{directory}/s",
        }
    }
    flags = {"enable-grpc-gateway": "false", "host-whitelist": "localhost"}
    with running_servers(ca, tmp_path_factory, urls, flags) as (ours, etcd):
        access = compare_access(ours, etcd, (None, "root"))
        assert {client[3] for client, user in access.items() if user} == {"grpc"}
        for server in (ours, etcd):
            server.enable_authentication("https", None)
        access = compare_access(ours, etcd, (None, "root"))
        assert [access["https", "root", login, "grpc"] for login in (None, "app")] == [None, "app"]
