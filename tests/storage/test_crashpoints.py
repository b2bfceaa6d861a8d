"""A sample of `scripts/crashpoints`: crashes at durable calls of the real log-writer and snapshot files, and what each
kind of power failure leaves. See `crash_trial.py` for what must hold.
"""

import runpy
import sys
from pathlib import Path

import pytest

from tests.support.storage.crash_image import GARBAGE, HALVED, KEPT, LOST, DurableState, build_crash_image
from tests.support.storage.crash_trial import BEFORE, Crash, build_shim, check_crash_states, recover_state, run_workload
from tests.support.storage.crash_workload import expected_states, numbered_steps
from tests.support.suite.optional_tools import require_tool
from tests.support.suite.seeds import is_long_run

SAMPLE = 17
"""The sampling interval over the calls. The script tests all of them."""


@pytest.fixture(scope="module")
def shim(tmp_path_factory):
    require_tool("cc")
    return build_shim(tmp_path_factory.mktemp("shim"))


@pytest.mark.slow
def test_workload_without_crash_persists_final_state(shim, tmp_path):
    acked_seq, calls = run_workload(shim, tmp_path / "work", None)
    recovered = recover_state(tmp_path / "work" / "root")
    final_state = expected_states()[-1]
    assert (recovered.hard_state, recovered.purged_index, recovered.entries) == (
        final_state.hard_state,
        final_state.purged_index,
        final_state.entries,
    )
    assert acked_seq == max(number for group in numbered_steps() for number, _ in group)
    assert calls > 100


@pytest.mark.slow
def test_acknowledged_writes_survive_crash_at_sampled_system_calls(shim, tmp_path):
    _, calls = run_workload(shim, tmp_path / "work", None)
    for number in range(1, calls + 1, SAMPLE if is_long_run() else 3 * SAMPLE):
        crash = Crash(number, BEFORE if number % 2 else "after")
        acked_seq, _ = run_workload(shim, tmp_path / "work", crash)
        assert check_crash_states(tmp_path / "work", crash, acked_seq) == []


@pytest.mark.slow
@pytest.mark.needs_tools("cc")
def test_command_fails_if_it_has_no_call_to_crash_at(monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["crashpoints", "--call", "1000000"])
    assert runpy.run_path(str(Path(__file__).parent / "crashpoints/__main__.py"))["main"]() == 2
    assert "cannot crash at call 1000000" in capsys.readouterr().err


@pytest.mark.slow
def test_harness_detects_lost_acknowledged_write(shim, tmp_path):
    """Test the harness itself, by claiming that more was acknowledged than was written."""
    crash = Crash(60, BEFORE)
    acked_seq, _ = run_workload(shim, tmp_path / "work", crash)
    problems = check_crash_states(tmp_path / "work", crash, acked_seq + 3)
    assert len(problems) == 4


@pytest.mark.parametrize(
    ("tail", "content"), [(KEPT, b"synced, not"), (LOST, b"synced"), (HALVED, b"synced, "), (GARBAGE, None)]
)
def test_crash_image_keeps_loses_or_garbles_unsynced_tail(tail, content, tmp_path):
    root, shadow = tmp_path / "root", tmp_path / "shadow"
    root.mkdir()
    shadow.mkdir()
    file = root / "a"
    file.write_bytes(b"synced, not")
    (root / "unnamed").write_bytes(b"x")
    (shadow / "1.img").write_bytes(b"synced")
    inode = file.stat().st_ino
    (shadow / "events").write_text(f"S 1 {inode} {file}\nD {root}|a:{inode}\n")
    build_crash_image(tail, root, DurableState(shadow), tmp_path / "found", 3)
    actual = (tmp_path / "found" / "a").read_bytes()
    if content is None:
        assert actual[:6] == b"synced"
        assert len(actual) == 11
        assert actual != b"synced, not"
    else:
        assert actual == content
    assert (tmp_path / "found" / "unnamed").exists() == (tail != LOST)


@pytest.mark.parametrize(
    ("synced", "expected"),
    [
        ([], []),
        (["log"], ["log"]),
        (["log/deep"], []),
        (["log", "log/deep"], ["log", "log/deep", "log/deep/a"]),
    ],
)
def test_crash_image_drops_unsynced_directory_and_its_files(synced, expected, tmp_path):
    """The files are lost even if they were fsynced themselves."""
    root, shadow, image_dir = tmp_path / "root", tmp_path / "shadow", tmp_path / "found"
    file = root / "log" / "deep" / "a"
    file.parent.mkdir(parents=True)
    file.write_bytes(b"synced")
    shadow.mkdir()
    (shadow / "1.img").write_bytes(b"synced")
    inode = file.stat().st_ino
    events = [f"S 1 {inode} {file}", f"D {file.parent}|a:{inode}"]
    for name in synced:
        directory = root / name
        events += [f"D {directory.parent}|{directory.name}/:{directory.stat().st_ino}"]
    (shadow / "events").write_text("\n".join(events))
    build_crash_image(LOST, root, DurableState(shadow), image_dir, 3)
    assert sorted(str(path.relative_to(image_dir)) for path in image_dir.rglob("*")) == expected
