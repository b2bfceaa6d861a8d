"""Evaluates alerting rules on recorded scrapes with promtool, which has the rule engine of Prometheus."""

import json
import re
import subprocess
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

from tests.support.monitoring.recording import FAULTY_SCRAPE_COUNT, HEALTHY_SCRAPE_COUNT, SCRAPE_INTERVAL_S

RULES = Path(__file__).parents[3] / "contrib" / "prometheus-alerts.yaml"
SCRAPE_COUNT = HEALTHY_SCRAPE_COUNT + FAULTY_SCRAPE_COUNT
FAULT_STARTS_AT_S = (HEALTHY_SCRAPE_COUNT - 1) * SCRAPE_INTERVAL_S
INTERVAL = f"{SCRAPE_INTERVAL_S}s"


class Alert(NamedTuple):
    """An alert that is firing five minutes after the fault started."""

    delay_s: int
    name: str
    """Without the prefix `DanubeRaft`."""
    host: str
    """Empty for an alert on the whole cluster."""


def _convert_to_series(pages_by_host, metric_names):
    """Like Prometheus, add `up`, and mark a series as stale when a scrape lacks it."""
    values = defaultdict(lambda: ["stale"] * SCRAPE_COUNT)
    for host, pages in pages_by_host.items():
        for index, page in enumerate(pages):
            text = "up 0" if page is None else f"up 1\n{page}"
            for name, labels, value in re.findall(r"^(\w+)(?:\{(.*)\})? (\S+)$", text, re.MULTILINE):
                if name in metric_names:
                    values[f'{name}{{job="danube-raft",instance="{host}",{labels}}}'][index] = value
    return [{"series": series, "values": " ".join(each)} for series, each in values.items()]


def find_firing_alerts(pages_by_host, directory, rules=RULES):
    """Return the alerts, the earliest first. One that has resolved while the fault lasts does not count."""
    firing = 'ALERTS{alertstate="firing"}'
    query = {
        "expr": f"min by (alertname, instance) (min_over_time(timestamp({firing})[1h:{INTERVAL}]) and {firing})",
        "eval_time": f"{(SCRAPE_COUNT - 1) * SCRAPE_INTERVAL_S}s",
    }
    series = _convert_to_series(pages_by_host, set(re.findall(r"\w+", rules.read_text())))
    test = {"interval": INTERVAL, "input_series": series, "promql_expr_test": [query]}
    path = directory / "replay.json"
    path.write_text(json.dumps({"rule_files": [str(rules)], "evaluation_interval": INTERVAL, "tests": [test]}))
    # promtool prints a result only if it is unexpected, so the query expects no samples.
    result = subprocess.run(
        ["promtool", "test", "rules", path], capture_output=True, text=True, timeout=60, check=False
    )
    output = result.stdout + result.stderr
    samples = re.findall(r'\{alertname="DanubeRaft(\w+)"(?:, instance="(.*?)")?\} ([\d.E+]+)', output)
    assert bool(samples) == bool(result.returncode), output
    return sorted(Alert(round(float(time_s)) - FAULT_STARTS_AT_S, name, host) for name, host, time_s in samples)
