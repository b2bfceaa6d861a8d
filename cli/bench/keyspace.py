"""The key prefix of a benchmark run. Each run has its own prefix, so it touches no other keys and can clean up.

    /danube-raft-bench/5f0c93ab/t7    a run, which deletes its keys at the end, also if it is interrupted
    /danube-raft-bench/kept/t7        runs with --keep

Puts of an interrupted run may still be in flight. A node applies the writes of a connection in order, so once one more
write has completed on every connection, no put can follow the delete.
"""

from __future__ import annotations

import secrets
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from danube_raft.errors import DanubeRaftError, code_name

from ..options import Settings
from ..output import warn
from .load import LoadGenerator

BENCH_PREFIX = "/danube-raft-bench/"
INTERRUPTED_CLEANUP_TIMEOUT_MS = 1_000
"""Timeout of each cleanup step after an interrupted run. It is short because the user is waiting."""
KEPT_KEYS_PREFIX = BENCH_PREFIX + "kept/"


def new_run_prefix() -> str:
    """The path of a new run."""
    return f"{BENCH_PREFIX}{secrets.token_hex(4)}/"


@contextmanager
def delete_keys_on_exit(settings: Settings, load_generator: LoadGenerator, key_prefix: str) -> Iterator[None]:
    """Delete what was written below the path, however the run ends. SIGTERM and SIGHUP interrupt it like Ctrl-C."""
    # Windows has no SIGHUP.
    stop_signals = {signal.SIGTERM, getattr(signal, "SIGHUP", signal.SIGTERM)}
    caught_signals = [
        signal_number for signal_number in stop_signals if signal.getsignal(signal_number) is signal.SIG_DFL
    ]
    for signal_number in caught_signals:
        signal.signal(signal_number, signal.default_int_handler)

    timeout_ms = min(settings.timeout_ms, INTERRUPTED_CLEANUP_TIMEOUT_MS)
    try:
        yield
        timeout_ms = settings.timeout_ms
    finally:
        _delete_run_keys(settings, load_generator, key_prefix, timeout_ms)
        for signal_number in caught_signals:
            signal.signal(signal_number, signal.SIG_DFL)


def _delete_run_keys(settings: Settings, load_generator: LoadGenerator, key_prefix: str, timeout_ms: int) -> None:
    try:
        load_generator.wait_for_in_flight_writes(key_prefix, timeout_ms)
        with replace(settings, timeout_ms=timeout_ms).store() as store:
            store.delete_prefix(key_prefix, atomic=False)
    except DanubeRaftError as error:
        warn(
            f"cannot delete the keys below {key_prefix} ({code_name(type(error))}: {error.message}); run: "
            f"danube-raft delete {key_prefix} --prefix --in-steps"
        )
