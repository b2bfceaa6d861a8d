"""A running etcd, asked through its JSON gateway, which every server since 3.4 has on its client port.

The variables of etcdctl name certificates and user: ETCDCTL_CACERT, ETCDCTL_CERT, ETCDCTL_KEY, ETCDCTL_USER and ETCDCTL_PASSWORD.
"""

from __future__ import annotations

import base64
import json
import os
import re
import socket
import ssl
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import typer

from .revision_order import Change

PORT = 2379
PAGE = 1_000
"""Keys in one answer."""
EVERYTHING = {"key": "AA==", "range_end": "AA=="}
"""The range of all keys."""
FIRST = b"\0"

COMPACTED = 11
"""The code of gRPC for a revision that etcd has no more."""
UNAVAILABLE = 14
UNAUTHENTICATED = 16
SHOWN = 200
"""Characters of an answer that is no JSON, in an error."""


class EtcdFailed(Exception):
    """etcd did not answer, or with an error. `code` is that of gRPC; 0: there is none."""

    def __init__(self, message: str, code: int = 0) -> None:
        super().__init__(message)
        self.code = code


class EtcdEvents(NamedTuple):
    """Keys that were read together, up to this revision."""

    revision: int
    changes: list[Change]
    more: bool = False


class EtcdSource:
    """The servers of one etcd cluster. If one does not answer, the next one is asked."""

    def __init__(self, addresses: str, timeout_ms: int, variables: Mapping[str, str] = os.environ) -> None:
        self._timeout_s = timeout_ms / 1_000
        self._tls = _tls(variables)
        self._servers = [_server(address.strip(), self._tls is not None) for address in addresses.split(",")]
        name, _, password = variables.get("ETCDCTL_USER", "").partition(":")
        self._user = {"name": name, "password": variables.get("ETCDCTL_PASSWORD") or password}
        self._headers = {"Content-Type": "application/json"}

    def page(self, start: bytes) -> EtcdEvents:
        """The next keys from `start` on."""
        found = self._call("kv/range", **{**EVERYTHING, "key": _encoded(start)}, limit=PAGE)
        return EtcdEvents(
            _revision(found), [_change(kv) for kv in found.get("kvs", ())], found.get("more", False)
        )

    def revision(self) -> int:
        """The revision of the last change."""
        return _revision(self._call("kv/range", key="AA==", keys_only=True))

    def cluster_id(self) -> int:
        """The id of its cluster."""
        return int(self._call("kv/range", key="AA==", keys_only=True)["header"]["cluster_id"])

    def lease_ttl_s(self, lease: int) -> int:
        """The time that a lease was granted for; 0: it has ended."""
        found = self._call("lease/timetolive", ID=str(lease))
        return int(found.get("grantedTTL", 0)) if int(found.get("TTL", 0)) >= 0 else 0

    def leases(self) -> set[int]:
        """The ids of all leases."""
        return {int(each["ID"]) for each in self._call("lease/leases").get("leases", ())}

    def watch(self, revision: int, opened: Callable[[socket.socket], None]) -> Iterator[EtcdEvents]:
        """All changes from this revision on, as they happen. Raises EtcdFailed when the connection ends.

        `opened` gets the socket, with which another thread can end the watch.
        """
        request = {**EVERYTHING, "start_revision": str(revision)}
        try:
            with self._ask("watch", {"create_request": request}, opened) as answer:
                for line in answer:
                    message = _checked(line)
                    if message.get("canceled"):
                        code = COMPACTED if "compact_revision" in message else UNAVAILABLE
                        raise EtcdFailed(message.get("cancel_reason", "the watch was canceled"), code)
                    if events := message.get("events"):
                        changes = [_change(event["kv"], event.get("type") == "DELETE") for event in events]
                        yield EtcdEvents(int(events[-1]["kv"]["mod_revision"]), changes)
        except (OSError, HTTPException) as error:
            raise self._failed(error) from None
        raise EtcdFailed(f"{self._servers[0].netloc} has ended the watch", UNAVAILABLE)

    def _call(self, path: str, **fields: Any) -> dict[str, Any]:
        """One request and its answer, from the first server that gives one."""
        for tries_left in reversed(range(len(self._servers) + 1)):
            try:
                with self._ask(path, fields) as answer:
                    return _checked(answer.read())
            except (OSError, HTTPException) as error:
                failed = self._failed(error)
            except EtcdFailed as error:
                failed = error
            if failed.code == UNAUTHENTICATED or "user name is empty" in str(failed):
                self._log_in(failed)
            elif failed.code not in (0, UNAVAILABLE):
                raise failed
            elif tries_left:
                self._servers.append(self._servers.pop(0))
        raise failed

    def _log_in(self, refused: EtcdFailed) -> None:
        """Get a token: the servers ask for one, or the last one has ended."""
        if not self._user["name"]:
            raise EtcdFailed(f"{refused}; the variable ETCDCTL_USER has the user, as NAME:PASSWORD")
        self._headers.pop("Authorization", None)
        try:
            with self._ask("auth/authenticate", self._user) as answer:
                self._headers["Authorization"] = _checked(answer.read())["token"]
        except (OSError, HTTPException) as error:
            raise self._failed(error) from None

    @contextmanager
    def _ask(
        self, path: str, fields: dict[str, Any], opened: Callable[[socket.socket], None] | None = None
    ) -> Iterator[HTTPResponse]:
        """Send a request to the first server. With `opened`, which gets the socket, the answer has no time limit."""
        server = self._servers[0]
        host, port = str(server.hostname), server.port or PORT
        connection = (
            HTTPSConnection(host, port, timeout=self._timeout_s, context=self._tls)
            if server.scheme == "https"
            else HTTPConnection(host, port, timeout=self._timeout_s)
        )
        with closing(connection):
            connection.request("POST", f"/v3/{path}", json.dumps(fields), self._headers)
            if opened is not None:
                connection.sock.settimeout(None)
                opened(connection.sock)
            yield connection.getresponse()

    def _failed(self, error: Exception) -> EtcdFailed:
        reason = getattr(error, "strerror", None) or str(error) or type(error).__name__
        server = self._servers[0]
        return EtcdFailed(f"{server.hostname}:{server.port or PORT} does not answer: {reason}")


def _tls(variables: Mapping[str, str]) -> ssl.SSLContext | None:
    """How to check the servers, and what to show them; None: no variable says that they have TLS."""
    authority, certificate = variables.get("ETCDCTL_CACERT"), variables.get("ETCDCTL_CERT")
    if not authority and not certificate:
        return None
    try:
        context = ssl.create_default_context(cafile=authority or None)
        if certificate:
            context.load_cert_chain(certificate, variables.get("ETCDCTL_KEY") or None)
    except OSError as error:
        names = "ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY"
        raise typer.BadParameter(f"the files that {names} name cannot be used: {error}") from None
    return context


def _server(address: str, has_tls: bool) -> Any:
    """The parts of an address: `HOST:PORT`, or a URL. Raises typer.BadParameter."""
    url = address if "://" in address else f"{'https' if has_tls else 'http'}://{address}"
    parts = urlsplit(url)
    try:
        is_fine = (
            parts.scheme in ("http", "https")
            and parts.hostname
            and (parts.port or PORT)
            and not re.search(r"\s", url)
        )
    except ValueError:
        is_fine = False
    if not is_fine or parts.path.strip("/"):
        raise typer.BadParameter(f"--from-etcd {address!r}: expected HOST:PORT or https://HOST:PORT")
    return parts


def _checked(data: bytes) -> dict[str, Any]:
    """A message of the gateway. Raises EtcdFailed if it is an error."""
    try:
        message = json.loads(data)
    except ValueError:
        text = data[:SHOWN].decode(errors="replace").strip()
        raise EtcdFailed(
            f"no etcd 3.4 or newer answers there, but something that says {text!r}", -1
        ) from None
    error = message.get("error")
    if isinstance(error, dict):
        raise EtcdFailed(
            error.get("message", "error"), error.get("grpc_code") or error.get("code") or UNAVAILABLE
        )
    if "code" in message:
        raise EtcdFailed(message.get("message") or str(error), message["code"])
    result: dict[str, Any] = message.get("result", message)
    return result


def _revision(answer: dict[str, Any]) -> int:
    return int(answer["header"]["revision"])


def _encoded(key: bytes) -> str:
    return base64.b64encode(key).decode()


def _change(kv: dict[str, Any], is_deleted: bool = False) -> Change:
    value = None if is_deleted else base64.b64decode(kv.get("value", ""))
    numbers = (int(kv.get(name, 0)) for name in ("lease", "create_revision", "mod_revision"))
    return Change(base64.b64decode(kv["key"]), value, *numbers)
