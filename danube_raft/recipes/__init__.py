"""Coordination recipes: a semaphore, a read-write lock, a barrier and a task queue, for both clients.

The recipes use only the client's public API. `aio/` has the sources, from which `scripts/derive.py` generates `sync/`,
apart from `runtime.py`. Word their docstrings so that they apply to both clients.

A recipe keeps its keys under `NAME/.KIND/`, such as `/rebuilds/.semaphore/`. It therefore never sees the application's
keys under its name, or the keys of a nested name such as `/rebuilds/tenant1`.
"""

from danube_raft.recipes.aio.barrier import AsyncBarrier
from danube_raft.recipes.aio.locks import AsyncReadWriteLock, AsyncSemaphore
from danube_raft.recipes.aio.task_queue import AsyncTaskQueue
from danube_raft.recipes.aio.worker import AsyncTask
from danube_raft.recipes.queue_state import DeadLetter
from danube_raft.recipes.sync.barrier import Barrier
from danube_raft.recipes.sync.locks import ReadWriteLock, Semaphore
from danube_raft.recipes.sync.task_queue import TaskQueue
from danube_raft.recipes.sync.worker import Task

__all__ = [
    "AsyncBarrier", "AsyncReadWriteLock", "AsyncSemaphore", "AsyncTask", "AsyncTaskQueue", "Barrier", "DeadLetter",
    "ReadWriteLock", "Semaphore", "Task", "TaskQueue",
]  # fmt: skip
