"""The TLS versions and cipher suites that etcd's names select."""

import ssl

import pytest

from danube_raft.config import Config
from danube_raft.config.tls.tls_policy import restrict_context
from danube_raft.errors import ConfigInvalid

BROKEN_SUITE = "TLS_RSA_WITH_RC4_128_SHA"


def restricted_context(**values):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    restrict_context(context, Config(**values))
    return context


@pytest.mark.parametrize(
    ("values", "minimum", "maximum"),
    [
        ({}, "TLSv1_2", "MAXIMUM_SUPPORTED"),
        ({"tls_min_version": "TLS1.3"}, "TLSv1_3", "MAXIMUM_SUPPORTED"),
        ({"tls_min_version": "", "tls_max_version": "TLS1.2"}, "TLSv1_2", "TLSv1_2"),
        ({"tls_cipher_suites": "TLS_AES_128_GCM_SHA256"}, "TLSv1_3", "MAXIMUM_SUPPORTED"),
        ({"tls_cipher_suites": BROKEN_SUITE}, "TLSv1_3", "MAXIMUM_SUPPORTED"),
    ],
)
def test_settings_determine_the_range_of_versions(values, minimum, maximum):
    context = restricted_context(**values)
    assert (context.minimum_version.name, context.maximum_version.name) == (minimum, maximum)


def test_only_listed_suites_remain_for_tls_1_2_strongest_first():
    suites = f"TLS_RSA_WITH_AES_128_CBC_SHA, {BROKEN_SUITE},TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305"
    ciphers = restricted_context(tls_cipher_suites=suites).get_ciphers()
    names = [cipher["name"] for cipher in ciphers if cipher["protocol"] != "TLSv1.3"]
    assert names == ["ECDHE-RSA-CHACHA20-POLY1305", "AES128-SHA"]


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"tls_min_version": "TLS1.1"}, "expected TLS1.2 or TLS1.3"),
        ({"tls_min_version": "TLS1.3", "tls_max_version": "TLS1.2"}, "is above tls_max_version"),
        ({"tls_cipher_suites": "AES128-SHA"}, "unknown suite 'AES128-SHA'"),
        ({"tls_cipher_suites": BROKEN_SUITE, "tls_max_version": "TLS1.2"}, "no usable suite"),
    ],
)
def test_invalid_policy_is_rejected_with_the_reason(values, message):
    with pytest.raises(ConfigInvalid, match=message):
        restricted_context(**values)
