"""The errors of a request that ends without a definite response. No I/O.

The class of the error is a promise to the application: if `AttemptHistory.may_be_applied`, it must be Uncertain.
"""

from __future__ import annotations

from danube_raft import errors
from danube_raft.client.core.attempt_history import AttemptHistory
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.handshake_failures import HandshakeFailures
from danube_raft.net import describe_dns_failures
from danube_raft.wire.client import STALE_READ_HINT


def build_unsent_error(endpoints: Endpoints, failures: HandshakeFailures, timeout_ms: int) -> errors.DanubeRaftError:
    """Return the error for a request that has reached no node."""
    if failures.auth_failure:
        return errors.Unauthenticated(failures.auth_failure)

    cause = failures.port_failure or describe_dns_failures(endpoints.addresses)
    if cause:
        hint = f": {cause}"
    elif not endpoints.has_responded:
        # An endpoint that has never responded may be the wrong port, such as the Raft port or the etcd port.
        hint = "; check that the endpoints are client ports of running nodes"
    else:
        hint = ""
    endpoint_list = ", ".join(endpoints.addresses)
    return errors.NoConnection(
        f"no connection to {endpoint_list} within {timeout_ms} ms; the request was not sent{hint}"
    )


def build_sent_error(
    op: str, history: AttemptHistory, endpoints: Endpoints, timeout_ms: int, write_id: dict[str, int] | None
) -> errors.DanubeRaftError:
    """Return the error for a request that was sent. `write_id` has the client ID and serial of a write."""
    message = f"no response to {op} from {', '.join(endpoints.addresses)} within {timeout_ms} ms"
    if history.may_be_applied:
        message += "; it may have been applied"
        if history.is_awaiting_feature_level:
            message += f". The last response was: {history.last_error}"
        elif not endpoints.has_responded:
            message += "; check that the cluster has a leader and that the endpoints are client ports"
        return errors.Uncertain(message, write_id)

    if history.last_error is not None:
        return history.last_error
    if not endpoints.has_responded:
        message += "; check that the endpoints are client ports"
    return errors.Timeout(message)


def suggest_stale_read(error: errors.DanubeRaftError) -> errors.DanubeRaftError:
    """Return the error of a linearizable read, with the level that would work without a quorum."""
    cause = error.message.removesuffix(f". {STALE_READ_HINT}")
    return type(error)(f"{cause}. {STALE_READ_HINT}", error.details)


def uncertain_member_change_error(error: errors.DanubeRaftError) -> errors.DanubeRaftError:
    """Return the error for a membership change that was rejected after an earlier request may have started it."""
    if isinstance(error, errors.MemberNotFound):
        # No request can change a member that does not exist.
        return error
    return errors.Uncertain(
        "the outcome of the membership change is unknown, because an earlier request may have started it: "
        f"{error.message}"
    )
