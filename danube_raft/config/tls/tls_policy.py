"""Applies `tls_min_version`, `tls_max_version` and `tls_cipher_suites` to a TLS context.

The values are spelled as in etcd, so cipher suites have their IANA names instead of OpenSSL's. As in etcd, the list
restricts only TLS 1.2, because all suites of TLS 1.3 are strong.
"""

from __future__ import annotations

import ssl

from danube_raft.config.settings import Config
from danube_raft.errors import ConfigInvalid

_VERSION_BY_NAME = {"TLS1.2": ssl.TLSVersion.TLSv1_2, "TLS1.3": ssl.TLSVersion.TLSv1_3}
_ECDHE_CIPHERS = {
    "AES_128_GCM_SHA256": "AES128-GCM-SHA256",
    "AES_256_GCM_SHA384": "AES256-GCM-SHA384",
    "CHACHA20_POLY1305_SHA256": "CHACHA20-POLY1305",
    "CHACHA20_POLY1305": "CHACHA20-POLY1305",
    "AES_128_CBC_SHA256": "AES128-SHA256",
    "AES_128_CBC_SHA": "AES128-SHA",
    "AES_256_CBC_SHA": "AES256-SHA",
}
_OPENSSL_NAME_BY_SUITE = {
    **{
        f"TLS_ECDHE_{key_type}_WITH_{cipher}": f"ECDHE-{key_type}-{openssl_name}"
        for key_type in ("ECDSA", "RSA")
        for cipher, openssl_name in _ECDHE_CIPHERS.items()
    },
    **{f"TLS_RSA_WITH_{cipher}": name for cipher, name in _ECDHE_CIPHERS.items() if cipher.startswith("AES")},
}
_TLS_1_3_SUITES = ("TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256")
_BROKEN_SUITES = (
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
)
"""etcd accepts these names. They may be listed, but are never negotiated."""


def restrict_context(context: ssl.SSLContext, config: Config) -> None:
    """Limit the protocol versions and cipher suites that `context` negotiates. Raises ConfigInvalid."""
    minimum = _parse_version("tls_min_version", config.tls_min_version or "TLS1.2")
    maximum = _parse_version("tls_max_version", config.tls_max_version or "TLS1.3")
    if minimum > maximum:
        raise ConfigInvalid(f"tls_min_version = {config.tls_min_version!r} is above tls_max_version")

    suites = [suite.strip() for suite in config.tls_cipher_suites.split(",")] if config.tls_cipher_suites else []
    for suite in suites:
        if suite not in (*_OPENSSL_NAME_BY_SUITE, *_TLS_1_3_SUITES, *_BROKEN_SUITES):
            raise ConfigInvalid(
                f"tls_cipher_suites lists the unknown suite {suite!r}: expected a name such as "
                "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"
            )
    if suites and not _select_suites(context, suites):
        if maximum < ssl.TLSVersion.TLSv1_3:
            raise ConfigInvalid("tls_cipher_suites lists no usable suite of TLS 1.2, which is tls_max_version")
        minimum = ssl.TLSVersion.TLSv1_3

    context.minimum_version = minimum
    if config.tls_max_version:
        context.maximum_version = maximum


def _parse_version(setting_name: str, name: str) -> ssl.TLSVersion:
    if name not in _VERSION_BY_NAME:
        raise ConfigInvalid(f"{setting_name} = {name!r}: expected TLS1.2 or TLS1.3")
    return _VERSION_BY_NAME[name]


def _select_suites(context: ssl.SSLContext, suites: list[str]) -> bool:
    """Returns False if OpenSSL has none of the suites for TLS 1.2. Like etcd, it prefers the strongest."""
    openssl_names = [name for suite, name in _OPENSSL_NAME_BY_SUITE.items() if suite in suites]
    try:
        context.set_ciphers(":".join(openssl_names))
    except ssl.SSLError:
        return False
    return True
