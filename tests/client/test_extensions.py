"""A transaction does not run if an extension of it was dropped, and shared bases keep working."""

import copy
import gc
import pickle
import random
from concurrent.futures import ThreadPoolExecutor

import pytest

from danube_raft import Key, errors, when
from danube_raft.client.value import JSON
from tests.support.suite.seeds import series

KEY = Key("/a")
ABSENT = KEY.is_absent()
STEP = KEY.get()


def run(txn):
    return txn.to_wire(JSON)


def raises_lost_steps():
    return pytest.raises(TypeError, match=r"write txn = txn\.then\(step\)")


@pytest.mark.parametrize(
    "statement",
    [
        "txn.then(step)",
        "txn.otherwise(step)",
        "txn.then(*[step])",
        "txn.then(step).otherwise(step)",
        "for _ in range(2): txn.then(step)",
        "txn.steps or txn.then(step)",
        "def add(txn): txn = txn.then(step)\nadd(txn)",
        "def add(txn): return txn.then(step)\nadd(txn)",
        "[txn.then(each) for each in [step]]",
        "list(map(txn.then, [step]))",
        "(lambda: txn.then(step))()",
        "extension = txn.then(step)\ndel extension",
    ],
)
def test_base_of_a_dropped_extension_is_rejected(statement):
    txn = when(ABSENT)
    exec(statement, {"txn": txn, "step": STEP})
    for _ in range(2):
        with raises_lost_steps():
            run(txn)
    with raises_lost_steps():
        run(when().otherwise(txn))
    assert run(txn.then()) == run(when(ABSENT))


def test_later_extension_is_rejected_unless_the_base_is_known_to_be_shared():
    txn = when(ABSENT)
    txn.then(STEP)
    later = txn.then(*[]).otherwise(STEP)
    for _ in range(2):
        with raises_lost_steps():
            run(later)

    base = when(ABSENT)
    run(base.then(STEP))
    base.then(STEP)
    assert len(run(base.then(STEP)).then) == 1


def test_rejected_transaction_writes_nothing(open_store, danube_node):
    txn = when().then(KEY.put(1))
    txn.then(Key("/b").put(2))
    with open_store(danube_node.endpoint) as store:
        with raises_lost_steps():
            store.txn(txn)
        with raises_lost_steps():
            store.txn_many([txn])
        assert store.get_prefix("/") == []


@pytest.mark.parametrize(
    "use", [run, pickle.dumps, copy.deepcopy, lambda txn: run(txn.then(STEP)), lambda txn: run(when().then(txn))]
)
def test_base_runs_after_its_extension_was_used(use):
    base = when(ABSENT)
    use(base.then(STEP))
    assert run(base) == run(when(ABSENT))


def test_extension_that_failed_to_encode_counts_as_run():
    base = when(ABSENT)
    with pytest.raises(errors.InvalidArgument):
        run(base.then(KEY.put({1, 2})))
    assert run(base) == run(when(ABSENT))


def test_cycle_collector_never_makes_a_base_fail():
    base = when(ABSENT)
    cycle = [base.then(STEP).then(STEP)]
    cycle.append(cycle)
    del cycle
    gc.collect()
    assert run(base) == run(when(ABSENT))


def test_threads_share_a_base_and_may_drop_their_extensions(threads):
    base = when(ABSENT)

    def work(_):
        base.then(STEP)
        return len(run(base).then), len(run(base.then(STEP)).then)

    assert set(threads.map(work, range(500))) == {(0, 1)}


def test_dropped_extension_is_found_when_another_thread_runs_the_base():
    txn = when(ABSENT)
    txn.then(STEP)
    with ThreadPoolExecutor(1) as executor, raises_lost_steps():
        executor.submit(run, txn).result()


def test_long_chain_of_extensions_is_freed_without_recursion():
    base = when(ABSENT)
    txn = base
    for _ in range(20_000):
        txn = txn.then()
    del txn
    with raises_lost_steps():
        run(base)


@pytest.mark.parametrize("seed", series(20, long=500))
def test_rejections_match_a_model(seed):
    """A transaction's name is the path to it. An extension is lost if nothing below its path exists or has run."""
    rng = random.Random(seed)
    txns = {(): when(ABSENT)}
    built = set()
    used = set()
    incomplete = set()

    def lacks_steps(path):
        kept = {other[: len(path) + 1] for other in (*txns, *used)}
        return path in incomplete or any(other[:-1] == path and other not in kept for other in built)

    for number in range(100):
        path = rng.choice(list(txns))
        action = rng.choice(["then", "otherwise", "drop", "drop", "run"])
        if action == "run":
            used.add(path)
            if lacks_steps(path):
                with raises_lost_steps():
                    run(txns[path])
            else:
                op = run(txns[path])
                assert len(op.then + op.else_) == len(path)
        elif action != "drop":
            if lacks_steps(path) and not any(other[: len(path)] == path for other in used):
                incomplete.add((*path, number))
            built.add((*path, number))
            txns[*path, number] = getattr(txns[path], action)(STEP)
        elif path:
            del txns[path]


@pytest.mark.parametrize("collect", [list, tuple, iter, lambda items: (item for item in items)])
def test_builders_take_lists_and_generators(collect):
    fence = Key("/lock/7").has(create_revision=3)
    nested = when(ABSENT).then(STEP)
    txn = when(collect([ABSENT, fence]), ABSENT).then(STEP, collect([nested, STEP])).otherwise(collect([nested]))
    expected = when(ABSENT, *fence, ABSENT).then(STEP, nested, STEP).otherwise(nested)
    assert run(txn) == run(txn) == run(expected)


@pytest.mark.parametrize("argument", [None, "/a", b"/a", KEY, {"/a": 1}, [None]], ids=lambda each: type(each).__name__)
def test_builders_reject_other_arguments_at_the_call(argument):
    for build in (when, when().then, when().otherwise):
        with pytest.raises(errors.InvalidArgument, match=rf"{build.__name__}\(\) takes"):
            build(argument)


def test_builders_reject_steps_as_conditions_and_the_reverse():
    for build, argument in ((when, STEP), (when, when()), (when().then, ABSENT), (when().then, KEY.has(version=1))):
        with pytest.raises(errors.InvalidArgument, match=r"not (Step|Txn|Condition)"):
            build(argument)
