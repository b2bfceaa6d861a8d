"""The reports of `scripts/bench --compare` and `--curves`: medians, ranges, ratios, targets and charts."""

from xml.etree import ElementTree as ET

import pytest

from tests.bench import comparison, curves, table
from tests.bench.alone import ALONE
from tests.bench.comparison import Step
from tests.bench.drawing import Picture, draw, ticks
from tests.bench.programs import ROOT
from tests.bench.record import Record, Run
from tests.bench.table import Row, alone, compared

PUT = Step(0, "go", "put-1")


def recorded(own, etcd, figure, path=None, step=PUT):
    """Return a record with one round for each value. None stands for a failed run."""
    record = Record(path)
    for system, values in (("danube-raft", own), ("etcd", etcd)):
        for number, value in enumerate(values, 1):
            figures = {} if value is None else {figure: value}
            record.add(Run(step.case, system, figures, step.delay_ms, step.client, number), "here")
    return record


def cells(text):
    """Return the cells of the first row below the table header."""
    return [cell.strip() for cell in text.splitlines()[2].strip("|").split("|")]


def test_ratios_are_computed_within_each_round():
    record = recorded([100, 400, 900], [200, 100, 300], "ops_per_s")
    assert cells(compared(record, [PUT]))[4] == "3.00 (0.50–4.00)"


def test_a_shorter_time_gives_a_ratio_above_one():
    step = Step(0, "go", "next-write")
    assert table.ratios(recorded([0.5], [1.5], "next_write_s", step=step), step) == [3]


def test_a_failed_run_is_reported_and_has_no_ratio():
    record = recorded([None, 400], [200, 100], "ops_per_s")
    assert table.ratios(record, PUT) == [4]
    assert "FAILED: put-1 on danube-raft (go, 0 ms, round 1)." in table.tables(record)


def test_runs_of_other_clients_and_networks_stay_out_of_a_row():
    record = recorded([100], [], "ops_per_s")
    record.add(Run("put-1", "danube-raft", {"ops_per_s": 1}, 60, "go", 1), "here")
    record.add(Run("put-1", "etcd", {"ops_per_s": 2}, 0, "rust", 1), "here")
    assert cells(compared(record, [PUT]))[2:5] == ["–", "100", "–"]


def test_the_generator_is_never_compared_with_etcd():
    step = Step(0, "generator", "capacity")
    text = table.tables(recorded([40_000], [], "ops_per_s", step=step)).partition("**Server capacity")[2]
    assert ("40,000" in text, "etcd" in text, "ratio" in text) == (True, False, False)


def test_a_cell_has_the_median_and_the_range():
    record = recorded([9_000, 7_000, 30_000], [1.234], "ops_per_s")
    assert cells(compared(record, [PUT]))[2:4] == ["1.23", "9,000 (7,000–30,000)"]


def test_a_percentage_below_its_target_is_missed():
    row = Row("kept", "%", "put-1", "kept", 85, more=True)
    assert cells(alone(recorded([84.0], [], "kept"), [row])) == [
        "kept",
        "%",
        "84.0",
        "at least 85.0",
        "MISSED",
    ]


def test_a_record_is_the_same_after_it_was_read_again(tmp_path):
    written = recorded([1, 2], [3], "cpu", tmp_path / "record.json")
    read = Record.read(tmp_path / "record.json")
    assert (read.runs, read.conditions) == (written.runs, written.conditions)


def test_every_row_has_a_case_and_every_case_a_row():
    """Otherwise a figure would be measured but never shown, or a row would stay empty."""
    planned = comparison.steps(comparison.CASES, table.TITLES, comparison.PLAN)
    assert {step.case for step in planned} == set(comparison.CASES)
    assert len(planned) == sum(len(cases) for network in comparison.PLAN.values() for cases in network.values())
    assert {row.case for row in table.ALONE_ROWS} == set(ALONE)
    assert {picture.curve for picture in curves.PICTURES} == set(curves.CURVES)


@pytest.mark.parametrize(
    ("low", "high", "wanted"),
    [
        (30, 90, [20, 50, 100]),
        (1, 1, [1, 10]),
        (70, 31_000, [10, 100, 1_000, 10_000, 100_000]),
        (0.4, 0.6, [0.2, 0.5, 1]),
    ],
)
def test_ticks_are_round_and_few(low, high, wanted):
    assert ticks(low, high) == pytest.approx(wanted)


def test_a_picture_has_a_line_for_each_system_inside_of_its_frame():
    record = Record()
    for clients, rate in ((1, 300.0), (1, 500.0), (1_000, 31_000.0)):
        record.add(Run("clients", "danube-raft", {"ops_per_s": rate}, clients), "here")
        record.add(Run("clients", "etcd", {"ops_per_s": rate / 2}, clients), "here")
    root = ET.fromstring(draw(record, Picture("clients", "ops_per_s", "puts < all", "clients")))
    name = "{http://www.w3.org/2000/svg}"
    lines = [line.attrib["points"].split() for line in root.iter(f"{name}polyline")]
    assert [len(line) for line in lines] == [2, 2]
    for point in (point for line in lines for point in line):
        x, y = map(float, point.split(","))
        assert (80 <= x <= 620, 50 <= y <= 290) == (True, True)
    assert {"puts < all", "1,000", "etcd"} <= {text.text for text in root.iter(f"{name}text")}


def test_the_documentation_shows_the_recorded_comparison():
    record = Record.read(ROOT / "docs" / "performance" / "comparison.json")
    assert table.tables(record) in (ROOT / "docs" / "performance.md").read_text()
