"""Generates the set-ups of etcd that operators have: addresses, certificates, flags, directories and data.

A set-up is one choice for each of `TRAITS`, and `Member` turns it into flags and files. The addresses exist only in the
namespaces of `swap_trial.py`, where all of them are on the loopback interface. A choice that makes no sense with
another, such as an IPv6 spelling of an IPv4 address, has no effect.
"""

import ipaddress
import json
import random
import shutil

import yaml

from tests.support.etcd.setup_certificates import KINDS
from tests.support.nodes.server_process import ServerProcess

TRAITS = {
    "version": ("3.7", "3.6", "3.5", "3.4"),
    "size": (2, 1, 3),
    "network": ("127.0.0.1", "10.0.0.1", "::1", "fd00::1"),
    "spelling": (
        *("IP", "name", "capitals", "localhost", "trailing dot", "underscore", "name with both families"),
        *("long IPv6", "name and IP"),
    ),
    "listen": ("IP", "0.0.0.0", "[::]", "IP and localhost", "own IP and default ports"),
    "peer_urls": ("one", "two", "first is unreachable"),
    "history": (
        *("none", "moved", "moved with its flags", "moved from plaintext", "grown", "absent learner"),
        *("renamed", "name removed", "restored"),
    ),
    "initial_flags": ("kept", "removed", "no cluster", "existing", "lists a former member", "discovery"),
    "source": ("flags", "flags with spaces", "variables", "flags and variables", "YAML", "JSON"),
    "peer_tls": (
        *("none", "auto", "CA", "allowed name", "client certificate", "client certificate for the IP"),
        "one plaintext member",
    ),
    "peer_certificate": ("plain", *KINDS),
    "client_tls": ("none", "auto", "server", "mutual", "mutual beside plaintext"),
    "client_certificate": ("plain", *KINDS),
    "layout": (
        *("absolute", "default name", "relative", "dots and slash", "spaces", "long path", "linked directory"),
        *("linked member", "linked WAL", "WAL directory", "WAL directory in place", "lost+found", "mode 777"),
    ),
    "data": (
        *("keys", "empty", "leases", "users", "compacted", "large value", "near the quota", "long key"),
        *("deleted long key", "reserved key"),
    ),
    "extra": (
        *("none", "metrics", "socket", "snapshots", "compaction", "TLS 1.3", "cipher suite", "no gateway"),
        *("HTTP port", "log rotation", "bcrypt cost"),
    ),
    "peer_trust": ("CA file", "system CAs"),
    "host_ip": ("first", "second", "second as the source"),
    "incident": ("none", "wiped member"),
    "open_files": ("inherited", 1_024, 400),
}
"""The first choice of each trait is the plain one."""
PLAIN_SHARE = 0.15
"""How often a trait is plain, on top of its even share."""
OBSTACLE_WEIGHT = 0.25
"""An obstacle is rare, because it keeps the other choices of its set-up from the swap."""
OBSTACLES = {
    ("peer_tls", "one plaintext member"): "same scheme",
    ("incident", "wiped member"): "runs a separate cluster",
    ("data", "long key"): "kkk.*4,?096",
    ("data", "reserved key"): "/danube-raft/users/app",
    ("extra", "log rotation"): "enable.log.rotation.* is not supported",
    ("extra", "bcrypt cost"): "bcrypt.cost.* is not supported",
}
CERTIFICATE_OBSTACLES = {
    "RSA-1024": "2048 bits",
    "no digitalSignature": "digitalSignature",
    "subject of the CA": "the subject of its CA",
    "any purpose": "extendedKeyUsage",
}
EXTRA_FLAGS = {
    "snapshots": {"snapshot-count": 3},
    "compaction": {"auto-compaction-mode": "revision", "auto-compaction-retention": "1000"},
    "TLS 1.3": {"tls-min-version": "TLS1.3"},
    "cipher suite": {
        "cipher-suites": ["TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256", "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"]
    },
    "no gateway": {"enable-grpc-gateway": False},
    "log rotation": {"enable-log-rotation": True, "log-outputs": ["output.log"]},
    "bcrypt cost": {"bcrypt-cost": 11},
}
INTERFACE_ADDRESSES = [f"{prefix}{number}" for prefix in ("10.0.0.", "fd00::") for number in (1, 2, 3)]
FIRST_IP = "10.0.1.1"
SECOND_IPS = [f"10.0.1.{number}" for number in (11, 12, 13)]
"""Secondary addresses in the subnet of `FIRST_IP`, which the kernel selects as the source of connections to them."""
INTERFACE_ADDRESSES += [f"{ip}/24" for ip in (FIRST_IP, *SECOND_IPS)]
TLS_KEYS = (
    *("cert-file", "key-file", "client-cert-file", "client-key-file"),
    *("trusted-ca-file", "client-cert-auth", "auto-tls"),
)


def complete_setup(**choices):
    """A set-up that is plain except for these choices."""
    assert all(choice in TRAITS[trait] for trait, choice in choices.items()), choices
    return {trait: choices.get(trait, options[0]) for trait, options in TRAITS.items()}


def generate_setup(seed):
    """Each trait has its own random source, so a new choice for one trait leaves the others as they were."""
    setup = {}
    for trait, options in TRAITS.items():
        source = random.Random(f"{seed} {trait}")
        weights = [
            OBSTACLE_WEIGHT if (trait, choice) in OBSTACLES or choice in CERTIFICATE_OBSTACLES else 1
            for choice in options
        ]
        setup[trait] = options[0] if source.random() < PLAIN_SHARE else source.choices(options, weights)[0]
    if setup["version"] == "3.4" and setup["peer_tls"].startswith("client certificate"):
        setup["peer_tls"] = "CA"
    if setup["version"] == "3.4" and setup["extra"] == "log rotation":
        setup["extra"] = "none"
    if setup["peer_tls"] in ("none", "auto", "one plaintext member"):
        setup |= {"peer_certificate": "plain", "peer_trust": "CA file", "host_ip": "first"}
    if setup["client_tls"] in ("none", "auto"):
        setup["client_certificate"] = "plain"
    if "wildcard" in (setup["peer_certificate"], setup["client_certificate"]):
        setup["spelling"] = "name"
    if ":" in setup["network"]:
        setup["host_ip"] = "first"
    # etcd binds its source since 3.6, and only to an advertised IP address.
    if setup["host_ip"] == "second as the source" and (setup["version"] < "3.6" or setup["spelling"] != "IP"):
        setup["host_ip"] = "second"
    if setup["size"] < 3:
        setup["incident"] = "none"
    return setup


def list_obstacles(setup):
    """The only causes for which the check may refuse this set-up, each with a pattern for the words that name it."""
    obstacles = {choice: pattern for (trait, choice), pattern in OBSTACLES.items() if setup[trait] == choice}
    for side in ("peer", "client"):
        if pattern := CERTIFICATE_OBSTACLES.get(kind := setup[f"{side}_certificate"]):
            obstacles[f"{side} certificate: {kind}"] = rf"/{side}s/.*{pattern}"
    if setup["peer_trust"] == "system CAs" and "subject" in (kind := setup["peer_certificate"]):
        obstacles[f"system CAs: {kind}"] = "/peers/.*add its CA to raft_ca_file"
    if setup["peer_tls"] in ("auto", "one plaintext member") and setup["extra"] in ("TLS 1.3", "cipher suite"):
        obstacles[f"peer auto-TLS with {setup['extra']}"] = "raft_auto_tls uses an anonymous cipher suite"
    if (setup["peer_tls"], setup["host_ip"], setup["peer_trust"]) == (
        "client certificate for the IP",
        "second",
        "CA file",
    ):
        obstacles["client certificate for the first IP"] = "raft_client_cert_file.*not for the source address"
    return obstacles


def describe_setup(setup):
    """The choices that are not plain, as arguments for `complete_setup`."""
    return ", ".join(f"{trait}={choice!r}" for trait, choice in setup.items() if choice != TRAITS[trait][0])


def _bracket(ip):
    return f"[{ip}]" if ":" in ip else ip


class Member(ServerProcess):
    """The addresses, flags and files of one member, whose working directory is `directory`."""

    def __init__(self, setup, number, directory):
        super().__init__(directory / "output.log")
        self.setup, self.number = setup, number
        self.name = f"etcd-{number}"
        self._has_own_ip = setup["listen"] == "own IP and default ports" and setup["network"] != "::1"
        self.ip = str(ipaddress.ip_address(setup["network"]) + number * self._has_own_ip)
        if setup["host_ip"] != "first":
            self.ip = SECOND_IPS[number]
        self.client_port = 2379 if self._has_own_ip else 2379 + 100 * number
        self.host = self._spell_host()
        is_plaintext = setup["peer_tls"] == "none" or (setup["peer_tls"] == "one plaintext member" and not number)
        self._peer_scheme = "http" if is_plaintext else "https"
        self._client_scheme = "http" if setup["client_tls"] == "none" else "https"
        self.client_url = f"{self._client_scheme}://{self.host}:{self.client_port}"
        offsets = {"one": (1,), "two": (1, 3), "first is unreachable": (-1, 1)}[setup["peer_urls"]]
        self.peer_urls = [f"{self._peer_scheme}://{self.host}:{self.client_port + offset}" for offset in offsets]
        self._peer_listen_urls = [
            url for offset in offsets if offset > 0 for url in self._listen_urls(self._peer_scheme, offset)
        ]
        self.flags, self.variables = {}, {}
        directory.mkdir()

    def _spell_host(self):
        is_ipv6 = ":" in self.ip
        return {
            "IP": _bracket(self.ip),
            "capitals": f"{self.name}.Etcd".capitalize(),
            "localhost": "localhost" if self.ip == "127.0.0.1" else self.name,
            "trailing dot": f"{self.name}.etcd.",
            "underscore": f"project_etcd_{self.number}",
            "long IPv6": f"[{ipaddress.ip_address(self.ip).exploded.upper()}]" if is_ipv6 else self.ip,
        }.get(self.setup["spelling"], f"{self.name}.etcd")

    def list_host_lines(self):
        """This member's lines in /etc/hosts."""
        ips = [self.ip]
        if self.setup["spelling"] == "name with both families":
            ips.append(f"{'10.0.0.' if ':' in self.ip else 'fd00::'}{1 + self.number * self._has_own_ip}")
        return [f"{ip} {self.name}.etcd {self.name}.etcd. {self.name} project_etcd_{self.number}" for ip in ips]

    def _listen_urls(self, scheme, port_offset):
        hosts = [_bracket(self.ip)]
        if self.setup["listen"] in ("0.0.0.0", "[::]"):
            hosts = [self.setup["listen"]]
        elif self.setup["listen"] == "IP and localhost" and self.ip != "127.0.0.1":
            hosts.insert(0, "localhost")
        return [f"{scheme}://{host}:{self.client_port + port_offset}" for host in hosts]

    def configure_bootstrap(self, members, peer_authority, client_authority):
        """Set the flags with which etcd first starts."""
        setup = self.setup
        listed_members = members[: self.number + 1] if setup["history"] == "grown" else members
        self.flags = {
            "name": self.name,
            "heartbeat-interval": 50,
            "election-timeout": 400,
            "strict-reconfig-check": False,
            "listen-client-urls": ",".join(self._listen_urls(self._client_scheme, 0)),
            "advertise-client-urls": self.client_url,
            "listen-peer-urls": ",".join(self._peer_listen_urls),
            "initial-advertise-peer-urls": ",".join(self._first_peer_urls()),
            "initial-cluster": ",".join(f"{each.name}={url}" for each in listed_members for url in each.listed_urls()),
            "initial-cluster-token": "generated",
            **self._choose_directory(),
            **self._configure_peer_tls(members, peer_authority),
            **self._configure_client_tls(client_authority),
            **EXTRA_FLAGS.get(setup["extra"], {}),
        }
        if setup["history"].startswith("moved"):
            self.flags["listen-peer-urls"] += "," + ",".join(self._listen_urls(self._first_scheme(), 5))
        elif setup["history"] == "grown" and self.number:
            self.flags["initial-cluster-state"] = "existing"
        if setup["client_tls"] == "mutual beside plaintext":
            self.flags["listen-client-urls"] += f",http://127.0.0.1:{4001 + self.number}"
        if setup["extra"] == "metrics":
            self.flags["listen-metrics-urls"] = ",".join(self._listen_urls("http", 2))
        elif setup["extra"] == "HTTP port":
            self.flags["listen-client-http-urls"] = ",".join(self._listen_urls(self._client_scheme, 2))
        elif setup["extra"] == "socket":
            self.flags["listen-client-urls"] += ",unix://etcd.sock:0"

    def _first_scheme(self):
        return "http" if self.setup["history"] == "moved from plaintext" else self._peer_scheme

    def _first_peer_urls(self):
        if self.setup["history"].startswith("moved"):
            return [f"{self._first_scheme()}://{self.host}:{self.client_port + 5}"]
        return self.peer_urls

    def listed_urls(self):
        """The member's URLs in `--initial-cluster`. etcd accepts any spelling that resolves to the advertised URLs."""
        host = _bracket(self.ip) if self.setup["spelling"] == "name and IP" else self.host
        return [url.replace(self.host, host) for url in self._first_peer_urls()]

    def _choose_directory(self):
        layout = self.setup["layout"]
        path = {
            "default name": f"{self.name}.etcd",
            "relative": "data",
            "dots and slash": f"../{self.directory.name}/./data/",
            "spaces": f"{self.directory}/etcd's dätä #1",
            "long path": f"{self.directory}/{'volume-' * 20}/data",
        }.get(layout, f"{self.directory}/data")
        self.data_dir = self.directory / path
        if layout == "lost+found":
            (self.data_dir / "lost+found").mkdir(0o700, parents=True)
        flags = {} if layout == "default name" else {"data-dir": path}
        if layout.startswith("WAL directory"):
            flags["wal-dir"] = f"{self.directory}/wal" if layout == "WAL directory" else f"{path}/member/wal"
        return flags

    def _list_certificate_hosts(self):
        is_name = self.host.strip("[]").lower() not in (self.ip, ipaddress.ip_address(self.ip).exploded)
        hosts = [f"DNS:{self.host.removesuffix('.')}"] if is_name else []
        return hosts if is_name and self.setup["spelling"] != "name and IP" else [*hosts, f"IP:{self.ip}"]

    def _configure_peer_tls(self, members, authority):
        mode = self.setup["peer_tls"]
        if mode in ("none", "auto", "one plaintext member"):
            return {} if mode == "none" else {"peer-auto-tls": True}
        hosts = self._list_certificate_hosts()
        has_ca_file, host_ip = self.setup["peer_trust"] == "CA file", self.setup["host_ip"]
        source_hosts = [f"IP:{FIRST_IP}"] if host_ip == "second" else [f"IP:{member.ip}" for member in members]
        if has_ca_file and (self._has_own_ip or host_ip == "second"):
            # etcd matches the certificate against the source address, which on loopback is not the member's own.
            hosts += source_hosts
        is_separate = mode.startswith("client certificate")
        if mode == "allowed name":
            hosts.append("DNS:peers.example")
        certificate = authority.issue(self.name, hosts, "serverAuth" if is_separate else None)
        flags = {
            "peer-cert-file": str(certificate.file),
            "peer-key-file": str(certificate.key_file),
        }
        if has_ca_file:
            flags |= {"peer-trusted-ca-file": str(authority.trusted_file), "peer-client-cert-auth": True}
        else:
            self.variables["SSL_CERT_FILE"] = str(authority.trusted_file)
        if host_ip == "second as the source":
            flags["feature-gates"] = "SetMemberLocalAddr=true"
        if is_separate:
            hosts = source_hosts if mode.endswith("IP") else ()
            certificate = authority.issue(f"{self.name}-client", hosts, "clientAuth")
            flags |= {"peer-client-cert-file": str(certificate.file), "peer-client-key-file": str(certificate.key_file)}
        elif mode == "allowed name" and self.setup["source"] not in ("YAML", "JSON"):
            flags["peer-cert-allowed-hostname"] = "peers.example"
        return flags

    def _configure_client_tls(self, authority):
        mode = self.setup["client_tls"]
        if mode in ("none", "auto"):
            return {"auto-tls": True} if mode == "auto" else {}
        certificate = authority.issue(self.name, self._list_certificate_hosts())
        flags = {"cert-file": str(certificate.file), "key-file": str(certificate.key_file)}
        if mode != "server":
            flags |= {"trusted-ca-file": str(authority.trusted_file), "client-cert-auth": True}
        return flags

    def change_flags(self):
        """Edit the flags as operators do after the bootstrap."""
        flags, history, initial_flags = self.flags, self.setup["history"], self.setup["initial_flags"]
        flags["listen-peer-urls"] = ",".join(self._peer_listen_urls)
        if history == "moved with its flags":
            flags["initial-advertise-peer-urls"] = ",".join(self.peer_urls)
        elif history == "renamed" and "data-dir" in flags:
            flags["name"] = f"Renamed{self.number}"
        elif history == "name removed" and "data-dir" in flags:
            del flags["name"]
        if initial_flags == "removed":
            self.flags = {name: value for name, value in flags.items() if not name.startswith("initial-")}
        elif initial_flags == "existing":
            flags["initial-cluster-state"] = "existing"
        elif initial_flags == "lists a former member":
            flags["initial-cluster"] += f",former={self._peer_scheme}://former.etcd:2380"
        elif initial_flags == "no cluster":
            del flags["initial-cluster"]
        elif initial_flags == "discovery":
            flags |= {"initial-cluster": "", "discovery-srv": "cluster.etcd"}

    def change_directory(self):
        """Rearrange the files of a stopped etcd."""
        layout = self.setup["layout"]
        if layout.startswith("linked"):
            path = self.data_dir / {"linked directory": "", "linked member": "member"}.get(layout, "member/wal")
            path.symlink_to(path.rename(self.directory / "other-disk"))
        elif layout == "mode 777":
            for path in (self.data_dir, *self.data_dir.rglob("*")):
                path.chmod(0o777)

    def wipe(self):
        """Delete the data of a stopped etcd, and list no other member, as the flags of a cluster's first member do."""
        for path in (self.data_dir / "member/wal", self.data_dir / "member/snap", self.directory / "wal"):
            if path.is_symlink():
                path.unlink()
            shutil.rmtree(path, ignore_errors=True)
        self.flags.pop("discovery-srv", None)
        self.flags |= {
            "name": self.name,
            "initial-advertise-peer-urls": ",".join(self.peer_urls),
            "initial-cluster": ",".join(f"{self.name}={url}" for url in self.peer_urls),
            "initial-cluster-state": "new",
            # With its former cluster ID, etcd would panic at the first heartbeat of the others.
            "initial-cluster-token": "wiped",
        }

    def render_flags(self):
        """Return the arguments and the environment variables that specify the flags."""
        source = self.setup["source"]
        if source in ("YAML", "JSON"):
            content = {}
            for name, value in self.flags.items():
                if (key := name.removeprefix("peer-")) in TLS_KEYS:
                    content.setdefault(f"{'client' if key == name else 'peer'}-transport-security", {})[key] = value
                else:
                    content[name] = value
            (self.directory / "etcd.conf").write_text((yaml.dump if source == "YAML" else json.dumps)(content))
            return (["--config-file", "etcd.conf"], {}) if source == "YAML" else ([], {"ETCD_CONFIG_FILE": "etcd.conf"})
        arguments, variables = [], {}
        for number, (name, value) in enumerate(self.flags.items()):
            is_boolean = isinstance(value, bool)
            text = ",".join(value) if isinstance(value, list) else json.dumps(value) if is_boolean else str(value)
            if source == "variables" or (source == "flags and variables" and number % 2):
                variables[f"ETCD_{name.upper().replace('-', '_')}"] = text
            elif source == "flags with spaces" and not is_boolean:
                arguments += [f"-{name}", text]
            else:
                arguments.append(f"--{name}={text}")
        return arguments, variables
