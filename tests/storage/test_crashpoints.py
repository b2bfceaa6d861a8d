"""A sample of `scripts/crashpoints`: crashes at durable calls of the real log-writer and snapshot files, and what each
kind of power failure leaves. See `crash_trial.py` for what must hold.
"""

import pytest
from crash_image import GARBAGE, HALVED, KEPT, LOST, DurableState, build_crash_image
from crash_trial import BEFORE, Crash, build_shim, check_crash_states, recover_state, run_workload
from crash_workload import expected_states, numbered_steps

SAMPLE = 17
"""The sampling interval over the calls. The script tests all of them."""


@pytest.fixture(scope="module")
def shim(tmp_path_factory):
    found = build_shim(tmp_path_factory.mktemp("shim"))
    if found is None:
        pytest.skip("no C compiler here")
    return found


def test_without_a_crash_everything_is_there(shim, tmp_path):
    promised, calls = run_workload(shim, tmp_path / "work", None)
    found = recover_state(tmp_path / "work" / "root")
    end = expected_states()[-1]
    assert (found.hard_state, found.purged_index, found.entries) == (end.hard_state, end.purged_index, end.entries)
    assert promised == max(number for together in numbered_steps() for number, _ in together)
    assert calls > 100


def test_what_was_promised_survives_a_crash_at_any_call(shim, tmp_path):
    _, calls = run_workload(shim, tmp_path / "work", None)
    for number in range(1, calls + 1, SAMPLE):
        crash = Crash(number, BEFORE if number % 2 else "after")
        promised, _ = run_workload(shim, tmp_path / "work", crash)
        assert check_crash_states(tmp_path / "work", crash, promised) == []


def test_a_promise_that_was_not_kept_is_noticed(shim, tmp_path):
    """Test the harness itself, by claiming that more was acknowledged than was written."""
    crash = Crash(60, BEFORE)
    promised, _ = run_workload(shim, tmp_path / "work", crash)
    problems = check_crash_states(tmp_path / "work", crash, promised + 3)
    assert len(problems) == 4


@pytest.mark.parametrize(
    ("tail", "content"), [(KEPT, b"synced, not"), (LOST, b"synced"), (HALVED, b"synced, "), (GARBAGE, None)]
)
def test_what_was_not_synced_is_there_or_not(tail, content, tmp_path):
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
    found = (tmp_path / "found" / "a").read_bytes()
    if content is None:
        assert found[:6] == b"synced"
        assert len(found) == 11
        assert found != b"synced, not"
    else:
        assert found == content
    assert (tmp_path / "found" / "unnamed").exists() == (tail != LOST)


@pytest.mark.parametrize(
    ("synced", "wanted"),
    [
        ([], []),
        (["log"], ["log"]),
        (["log/deep"], []),
        (["log", "log/deep"], ["log", "log/deep", "log/deep/a"]),
    ],
)
def test_a_directory_whose_making_was_not_synced_is_lost_with_all_that_is_in_it(synced, wanted, tmp_path):
    """However durable that is in itself."""
    root, shadow, found = tmp_path / "root", tmp_path / "shadow", tmp_path / "found"
    file = root / "log" / "deep" / "a"
    file.parent.mkdir(parents=True)
    file.write_bytes(b"synced")
    shadow.mkdir()
    (shadow / "1.img").write_bytes(b"synced")
    inode = file.stat().st_ino
    events = [f"S 1 {inode} {file}", f"D {file.parent}|a:{inode}"]
    for name in synced:
        made = root / name
        events += [f"D {made.parent}|{made.name}/:{made.stat().st_ino}"]
    (shadow / "events").write_text("\n".join(events))
    build_crash_image(LOST, root, DurableState(shadow), found, 3)
    assert sorted(str(path.relative_to(found)) for path in found.rglob("*")) == wanted
