"""A Django application that uses the client in every request. `gunicorn_trial.py` serves it with gevent workers."""

import atexit
import faulthandler
import functools
import os
import signal
import threading
import time
import traceback

import django
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import JsonResponse
from django.urls import path

from danube_raft import MetadataStore
from tests.support.client.gunicorn_application import store

LIMIT_S = 20
LEASE_TTL_MS = 3_000

settings.configure(
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
    DEBUG_PROPAGATE_EXCEPTIONS=True,
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
)
django.setup()


def query_database(value):
    with connection.cursor() as cursor:
        cursor.execute("SELECT %s", [value])
        return cursor.fetchone()[0]


def view(function):
    """Route `/NAME` to a function, and query the database after it."""

    @functools.wraps(function)
    def respond(request):
        result = function(**request.GET.dict())
        return JsonResponse({"pid": query_database(os.getpid()), "result": result})

    urlpatterns.append(path(function.__name__, respond))
    return function


urlpatterns = []


@view
def increment():
    with store.lock("/locks/counter"):
        count = query_database(store.get("/counter").value) + 1
        store.put("/counter", count)
    return count


@view
def follow(key):
    """A write reaches a watch and a mirror, whose callback queries the database and wakes this greenlet."""
    values, changed = [], threading.Event()

    def on_change(events):
        values.extend(query_database(event.value) for event in events)
        if events:
            changed.set()

    with store.watch(key) as watch, store.mirror(key, on_change=on_change) as mirror:
        store.put(key, key)
        assert changed.wait(LIMIT_S)
        return [next(watch).value, *values, *mirror]


@view
def renew():
    """A lease is renewed even while the hub is blocked, and its listener can query the database."""
    states, was_lost = [], threading.Event()

    def listener(state):
        states.append(query_database(state.value))
        if state.value == "lost":
            was_lost.set()

    lease = store.lease(ttl_ms=LEASE_TTL_MS).open()
    expires_at = time.monotonic() + lease.left_ms / 1_000
    deadline = time.monotonic() + LIMIT_S
    while time.monotonic() + lease.left_ms / 1_000 < expires_at + 0.3:
        assert time.monotonic() < deadline, "the lease was not renewed"
    lease.add_listener(listener)
    store.lease_revoke(lease)
    assert was_lost.wait(LIMIT_S)
    lease.close()
    return states[-1]


@view
def second_client():
    endpoint = os.environ["STORE_ENDPOINT"].replace("127.0.0.1", "localhost")
    with store.lease(), MetadataStore(endpoint) as other_store, other_store.lock("/locks/second") as lock:
        return lock.state.value


@view
def fork():
    """The child inherits the greenlets of a watch and a handle. It takes a lock while the parent holds another."""
    with store.lock("/locks/parent") as lock, store.leadership(), store.watch("/forked") as watch:
        events = []
        reader = threading.Thread(target=lambda: events.append(next(watch).value))
        reader.start()
        while not watch.connected:
            store.revision()
        master_pid = os.getppid()
        child = os.fork()
        if not child:
            # The child also inherits the worker's main greenlet, which exits within a second if its parent changes.
            os.getppid = lambda: master_pid
            exit_code = 1
            try:
                signal.signal(signal.SIGALRM, signal.SIG_DFL)
                faulthandler.register(signal.SIGALRM, chain=True)
                signal.alarm(LIMIT_S)
                with MetadataStore(os.environ["STORE_ENDPOINT"]) as own_store, own_store.lock("/locks/child"):
                    # SQLite is not safe to use after a fork, because another thread may have held its mutex.
                    own_store.put("/forked", "child")
                exit_code = len(events)
            except BaseException:  # noqa: BLE001 -- the test shows the log
                traceback.print_exc()
            finally:
                os._exit(exit_code)
        exit_code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        reader.join(LIMIT_S)
        return [exit_code, events, lock.state.value]


@view
def hold():
    """Leave objects open when the worker exits. Only one lock is closed, by an exit handler."""
    store.lock(f"/abandoned/{os.getpid()}").open()
    store.mirror("/counter", on_change=len).open()
    atexit.register(store.lock(f"/held/{os.getpid()}").open().close)


application = get_wsgi_application()
