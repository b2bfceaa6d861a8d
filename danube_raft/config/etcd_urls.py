"""Parses the addresses of the etcd port: comma-separated URLs in etcd's forms, or a plain `host:port`.

    http://10.0.0.1:2379     TCP; `https` adds TLS
    unix:///run/etcd.sock    a Unix socket; `unixs` adds TLS
    unix://localhost:2379    a Unix socket at the relative path `localhost:2379`
    10.0.0.1:2379            TCP, with TLS if the port has a certificate

In a URL, the host means what it does in etcd: `0.0.0.0` is every address of both IP families, and `localhost` is
127.0.0.1. In a plain address, `0.0.0.0` is IPv4 only, as in the node's other settings.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote, unquote

from danube_raft.config.addresses import WILDCARD_HOSTS, decode_zone, is_loopback, split_listen_address
from danube_raft.errors import ConfigInvalid
from danube_raft.wire.address import split_host_port

LISTEN_SETTINGS = ("etcd_listen", "etcd_http_listen", "etcd_metrics_listen")

_URL_PATTERN = re.compile(r"(https?|unixs?)://(.*)|(unixs?):(/.*)", re.IGNORECASE | re.DOTALL)
_BIND_HOST_BY_URL_HOST = {"0.0.0.0": "[::]", "localhost": "127.0.0.1"}  # noqa: S104 -- the user chose a wildcard


class EtcdUrl(NamedTuple):
    """One element of a setting."""

    text: str
    """As specified."""
    scheme: str
    address: str
    """The `host:port` to bind, or the path of the Unix socket."""

    @property
    def uses_tls(self) -> bool:
        return self.scheme in ("https", "unixs")

    @property
    def is_unix(self) -> bool:
        return self.scheme in ("unix", "unixs")

    @property
    def has_scheme(self) -> bool:
        """Whether it was specified as a URL instead of a plain address."""
        return "/" in self.text

    @property
    def is_local(self) -> bool:
        """Whether only this host can connect."""
        return self.is_unix or is_loopback(split_host_port(self.address).host)

    @property
    def is_wildcard(self) -> bool:
        return not self.is_unix and split_host_port(self.address).host in WILDCARD_HOSTS

    @property
    def advertised_form(self) -> str:
        """The URL that clients see."""
        return self.text if self.has_scheme else f"{self.scheme}://{self.text}"


def parse_urls(setting_name: str, text: str, has_certificate: bool) -> tuple[EtcdUrl, ...]:
    """Parse the value of a setting. Raises ConfigInvalid."""
    elements = dict.fromkeys(element.strip() for element in text.split(",")) if text else ()
    return tuple(_parse_url(setting_name, element, has_certificate) for element in elements)


def _parse_url(setting_name: str, text: str, has_certificate: bool) -> EtcdUrl:
    if "/" not in text:
        split_listen_address(setting_name, text)
        return EtcdUrl(text, "https" if has_certificate else "http", text)

    error = ConfigInvalid(
        f"{setting_name} = {text!r}: expected host:port, http://host:port, https://host:port, unix://PATH or "
        "unixs://PATH"
    )
    match = _URL_PATTERN.fullmatch(text)
    if match is None:
        raise error
    scheme = (match[1] or match[3]).lower()
    address = match[2] or match[4] or ""

    if scheme.startswith("unix"):
        path = unquote(address, errors="surrogateescape")
        if not path or "\0" in path or path.endswith("/"):
            raise error
        return EtcdUrl(text, scheme, path)

    try:
        host, port = split_listen_address(setting_name, decode_zone(address))
    except ConfigInvalid:
        raise error from None
    return EtcdUrl(text, scheme, f"{_BIND_HOST_BY_URL_HOST.get(host, host)}:{port}")


def make_socket_paths_absolute(urls: tuple[EtcdUrl, ...]) -> str:
    """Return the value of a setting in which no Unix socket depends on the working directory."""
    return ",".join(map(_make_socket_path_absolute, urls))


def _make_socket_path_absolute(url: EtcdUrl) -> str:
    if not url.is_unix or url.address.startswith("/"):
        return url.text
    path = os.fsencode(Path(url.address).absolute())
    return f"{url.scheme}://{quote(path, safe='/:')}"
