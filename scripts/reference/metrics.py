"""The reference page of the metrics and alerts, from the metric declarations and the Prometheus rule file."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import yaml

from scripts.reference.markdown import code, escape

RULES = Path(__file__).parents[2] / "contrib" / "prometheus-alerts.yaml"


def blocks() -> Iterator[str]:
    """The blocks of the page."""
    yield "# Metrics and alerts reference"
    yield from _alerts()


def _alerts() -> Iterator[str]:
    yield "## Alerts"
    yield f"These rules are in [contrib/{RULES.name}](../../contrib/{RULES.name})."
    for group in yaml.safe_load(RULES.read_text())["groups"]:
        for rule in group["rules"]:
            texts, duration = rule["annotations"], f", after {rule['for']}" if "for" in rule else ""
            yield f"### {rule['alert']}"
            yield escape(
                f"**{rule['labels']['severity'].capitalize()}{duration}:** {texts['summary']}. {texts['description']}"
            )
            yield code(rule["expr"].strip())
