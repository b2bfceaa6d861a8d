"""What a real node reports through its HTTP endpoints and through `doctor`."""

import json
import urllib.error
import urllib.request

from prometheus_client.parser import text_string_to_metric_families

from danube_raft import MetadataStore
from danube_raft_cli.diagnostics.checks import run_checks
from danube_raft_cli.diagnostics.survey import Surveyor


def get(node, path):
    try:
        response = urllib.request.urlopen(f"http://{node.environment['DANUBE_RAFT_HEALTH_LISTEN']}{path}", timeout=10)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.read().decode()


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
