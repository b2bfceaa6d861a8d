"""The types of etcd's flags. Each parser accepts the text that etcd accepts, and raises ValueError otherwise.

This syntax is Go's, and differs from the syntax of settings: `010` is 8, `yes` is no boolean, and `1d` is no duration.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from fractions import Fraction
from typing import Any, NamedTuple

from danube_raft.config.addresses import decode_zone, normalize_host
from danube_raft.wire.address import split_host_port

NS_PER_MS = 1_000_000
NS_PER_HOUR = 3_600_000 * NS_PER_MS

_NS_PER_UNIT = {
    "ns": 1, "us": 1_000, "µs": 1_000, "μs": 1_000, "ms": NS_PER_MS, "s": 1_000 * NS_PER_MS, "m": 60_000 * NS_PER_MS,
    "h": NS_PER_HOUR,
}  # fmt: skip
_DURATION_TERM = r"([0-9]{1,30}(?:\.[0-9]{0,30})?|\.[0-9]{1,30})(ns|us|µs|μs|ms|s|m|h)"
"""A number and its unit. The units are the keys of `_NS_PER_UNIT`, and `ms` must precede `m`."""
_INTEGER_PATTERN = re.compile(
    r"0[xX](_?[0-9a-fA-F])+|0[bB](_?[01])+|0[oO](_?[0-7])+|(0(_?[0-7])*)|[1-9](_?[0-9]){0,30}"
)
_HOST_AND_PORT_PATTERN = re.compile(r"(\[[^\[\]\s/]+\]|[^\[\]\s/:]*):([0-9]{0,30})")


class ValueType(NamedTuple):
    """The name of a type in `--help`, and its parser."""

    placeholder: str
    parse: Callable[[str], Any]
    is_switch: bool = False
    """Whether the flag may stand alone. Its value then follows only an equals sign, never a space."""


class Url(NamedTuple):
    """A listen or advertise URL. `address` is `host:port`, or the path of a Unix socket."""

    text: str
    scheme: str
    address: str

    @property
    def is_unix(self) -> bool:
        return self.scheme in ("unix", "unixs")

    @property
    def uses_tls(self) -> bool:
        return self.scheme in ("https", "unixs")

    @property
    def host(self) -> str:
        """The host in its normal form."""
        return normalize_host(split_host_port(self.address).host)

    @property
    def port(self) -> str:
        return split_host_port(self.address).port


def parse_bool(text: str) -> bool:
    """Parse a boolean like Go's `strconv.ParseBool`."""
    if text in ("1", "t", "T", "true", "TRUE", "True"):
        return True
    if text in ("0", "f", "F", "false", "FALSE", "False"):
        return False
    raise ValueError("expected true or false")


def _parse_digits(text: str, limit: int, expectation: str) -> int:
    match = _INTEGER_PATTERN.fullmatch(text)
    if match is None:
        raise ValueError(f"expected {expectation}")
    # Go reads `010` as octal, but Python rejects it when it infers the base.
    is_bare_octal = match[4] is not None
    number = int(text, 8 if is_bare_octal else 0)
    if number >= limit:
        raise ValueError("the number is out of range")
    return number


def _parse_unsigned(text: str, bits: int = 64) -> int:
    return _parse_digits(text, 1 << bits, "a whole number without a sign or a unit")


def _parse_signed(text: str) -> int:
    if text.startswith("-"):
        return -_parse_digits(text[1:], (1 << 63) + 1, "a whole number without a unit")
    return _parse_digits(text.removeprefix("+"), 1 << 63, "a whole number without a unit")


def parse_duration_ns(text: str) -> int:
    """Parse a duration like Go's `time.ParseDuration`."""
    if not re.fullmatch(rf"[+-]?(0|({_DURATION_TERM})+)", text):
        raise ValueError("expected a duration such as 500ms, 10s or 1h30m")
    total_ns = sum(int(Fraction(number) * _NS_PER_UNIT[unit]) for number, unit in re.findall(_DURATION_TERM, text))
    if text.startswith("-"):
        total_ns = -total_ns
    if not -(1 << 63) <= total_ns < 1 << 63:
        raise ValueError("the duration is out of range")
    return total_ns


def parse_url(text: str) -> Url:
    """Parse one URL."""
    text = text.strip()
    scheme, colon, remainder = text.partition(":")
    scheme = scheme.lower()
    address = remainder.removeprefix("//")
    if not colon or scheme not in ("http", "https", "unix", "unixs"):
        raise ValueError(f"URL scheme must be http, https, unix, or unixs: {text}")
    url = Url(f"{scheme}:{remainder}", scheme, decode_zone(address))
    if not url.is_unix:
        if address == remainder or not _HOST_AND_PORT_PATTERN.fullmatch(address.partition("/")[0]):
            raise ValueError(f'URL address does not have the form "host:port": {text}')
        if "/" in address:
            raise ValueError(f"URL must not contain a path: {text}")
    return url


def _parse_urls(text: str) -> tuple[Url, ...]:
    """Parse a list of URLs. Like etcd, sort it and drop duplicates."""
    return tuple(sorted({parse_url(item) for item in text.split(",")})) if text else ()


def _parse_list(text: str) -> tuple[str, ...]:
    return tuple(filter(None, text.split(",")))


def one_of(*choices: str) -> ValueType:
    """Return the type of a flag that has a fixed set of values."""

    def parse(text: str) -> str:
        if text not in choices:
            raise ValueError(f"expected one of {', '.join(filter(None, choices))}")
        return text

    return ValueType("|".join(filter(None, choices)), parse)


def gates(*known_gates: str) -> ValueType:
    """Return the type of a list of `Gate=true` items."""

    def parse(text: str) -> dict[str, bool]:
        states = {}
        for item in _parse_list(text):
            gate, equals_sign, state = (part.strip() for part in item.partition("="))
            if not equals_sign:
                raise ValueError(f"missing bool value for {gate}")
            if gate not in known_gates:
                raise ValueError(f"unrecognized feature gate: {gate}")
            states[gate] = parse_bool(state)
        return states

    return ValueType("GATE=BOOL,...", parse)


BOOL = ValueType("", parse_bool, is_switch=True)
OBSOLETE = ValueType("", str, is_switch=True)
TEXT = ValueType("TEXT", str)
PATH = ValueType("PATH", str)
LIST = ValueType("LIST", _parse_list)
URLS = ValueType("URLS", _parse_urls)
INT = ValueType("N", _parse_signed)
UINT = ValueType("N", _parse_unsigned)
UINT32 = ValueType("N", lambda text: _parse_unsigned(text, 32))
DURATION = ValueType("DURATION", parse_duration_ns)
