"""What a node demands of those who connect to it. `Config.access_policy` derives it from the settings.

The node's own rules are stricter than etcd's, which the setting `etcd_access_rules` selects. The code that enforces a
rule asks the policy, so that every difference between the two is listed here.
"""

from __future__ import annotations

from typing import NamedTuple


class AccessPolicy(NamedTuple):
    """The rules for access to a node's ports."""

    allows_open_raft_port: bool
    """Whether other hosts may reach the Raft port without a cluster key, even with authentication enabled."""
    allows_open_etcd_port: bool
    """Whether every etcd client has full access while authentication is disabled, even with a cluster key."""
    accepts_plaintext_passwords: bool
    """Whether other hosts may send passwords and tokens without TLS."""
    accepts_password_without_certificate: bool
    """Whether, with a cluster key and authentication enabled, a password replaces the client certificate."""
    requires_credentials_for_metrics: bool
    rejects_certificate_users_in_gateway: bool
    """Whether, with authentication enabled, the JSON gateway rejects a caller whose certificate names a user."""
    shows_status_to_any_certificate: bool
    """Whether a verified certificate that names no user may read the status, the members and the alarms."""
    uses_last_common_name: bool
    """Whether the last of a certificate's common names is the user."""
    trusts_system_cas: bool
    """Whether, without `raft_ca_file`, every CA of the operating system may issue the certificate of a peer."""
    trusts_stored_peer_urls: bool
    """Whether the member's stored peer URLs, which `etcdctl member update` changes, overrule its configured address."""
