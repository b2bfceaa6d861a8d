"""What a real node reports through its HTTP endpoints and through `doctor`."""

import json

from prometheus_client.parser import text_string_to_metric_families

from danube_raft import MetadataStore
from danube_raft_cli.diagnostics.checks import run_checks
from danube_raft_cli.diagnostics.survey import Surveyor
from tests.etcd.api.gateway import fetch


def fetch_from_health_port(node, path):
    return fetch(node.environment["DANUBE_RAFT_HEALTH_LISTEN"], path)


def get(node, path):
    return fetch_from_health_port(node, path)[1]


def poll_unready_reasons(address, path="/ready"):
    """Why a node is not ready: empty if it is ready, None if it does not respond yet."""
    try:
        status, body = fetch(address, path)
    except OSError:
        return None
    return "" if status == 200 else " ".join(json.loads(body)["reasons"])


def unready_reasons(node):
    return " ".join(json.loads(get(node, "/ready"))["reasons"])


def samples(node):
    families = text_string_to_metric_families(get(node, "/metrics"))
    return {
        (item.name.removeprefix("danube_raft_"), *item.labels.values()): item.value
        for family in families
        for item in family.samples
    }


def doctor(*endpoints, timeout_ms=2_000):
    """The problems and warnings as (check, finding and advice)."""
    with MetadataStore(list(endpoints), timeout_ms=timeout_ms) as store:
        results = run_checks(Surveyor(store, ",".join(endpoints)).collect())
    return [(item.check, f"{item.text} -> {item.step}") for item in results if item.level in ("problem", "warning")]
