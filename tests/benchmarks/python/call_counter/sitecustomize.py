"""Counts the calls of every Python process that has this directory on its `PYTHONPATH`, in all threads and forks.

Calls of Python functions and of built-in functions count, as in cProfile. The count is one native 64-bit integer in the
file `$CALL_COUNTS_DIR/PID`. The file is mapped into memory, so a reader needs no response from the process, and does
not wake it.
"""

import mmap
import os
import sys
import threading
from pathlib import Path

counters = []
"""The last counter is this process's. A fork keeps the others, because it may have reused their descriptors."""


def create_counter():
    with Path(os.environ["CALL_COUNTS_DIR"], str(os.getpid())).open("w+b") as file:
        file.truncate(8)
        counters.append(memoryview(mmap.mmap(file.fileno(), 8)).cast("Q"))


def count_call(_frame, event, _argument):
    if event in {"call", "c_call"}:
        # CPython switches threads only at calls and loops, so this statement must contain neither.
        counters[-1][0] += 1


create_counter()
os.register_at_fork(after_in_child=create_counter)
threading.setprofile(count_call)
sys.setprofile(count_call)
