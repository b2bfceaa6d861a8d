"""Serves `django_site.py` with a real `gunicorn -k gevent`, and checks its responses and its shutdown."""

import http.client
import json
import os
import signal
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path

LIMIT_S = 60
REQUEST_COUNT = 12
ROOT = Path(__file__).parents[3]
APPLICATION = "tests.support.client.gunicorn_application:application"
COMMON_SETTINGS = "worker_class = 'gevent'\nloglevel = 'warning'\ncontrol_socket_disable = True\n"
SETTINGS_BY_MODE = {
    "patched first": "",
    "preloaded": "preload_app = True\nworkers = 2\n",
    "patched and preloaded": "from gevent import monkey\nmonkey.patch_all()\npreload_app = True\n",
}


@contextmanager
def run_gunicorn(python, directory, endpoint, settings):
    """Yield a function that requests a path. Afterwards, gunicorn must stop on SIGTERM and have logged no problem."""
    log_path, config_path = directory / "gunicorn.log", directory / "gunicorn.conf.py"
    config_path.write_text(COMMON_SETTINGS + settings)
    environment = {
        **os.environ,
        "STORE_ENDPOINT": endpoint,
        "PYTHONPATH": str(ROOT),
    }
    with socket.create_server(("127.0.0.1", 0)) as listener, log_path.open("w") as log:
        port = listener.getsockname()[1]
        process = subprocess.Popen(
            [python, "-m", "gunicorn", "--bind", f"fd://{listener.fileno()}", APPLICATION],
            cwd=directory,
            env=environment,
            stdout=log,
            stderr=log,
            pass_fds=[listener.fileno()],
            start_new_session=True,
        )

    def request(path):
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=LIMIT_S)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            assert response.status == 200, log_path.read_text()
            return json.load(response)["result"]

    try:
        yield request
        process.terminate()
        assert process.wait(LIMIT_S) == 0
    except OSError as error:
        raise AssertionError(log_path.read_text()) from error
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
    assert log_path.read_text() == ""


def check_django_under_gunicorn(python, directory, store, endpoint, mode):
    """Run every view of the site, most of them concurrently."""
    store.put("/counter", 0)
    keys = [f"/follow/{index:02}" for index in range(REQUEST_COUNT)]
    server = run_gunicorn(python, directory, endpoint, SETTINGS_BY_MODE[mode])
    with server as request, ThreadPoolExecutor(3 * REQUEST_COUNT) as pool:
        assert request("/increment") == 1
        counts = pool.map(request, ["/increment"] * REQUEST_COUNT)
        followed_values = pool.map(request, [f"/follow?key={key}" for key in keys])
        other_results = pool.map(request, ["/second_client", "/renew"])
        assert sorted(counts) == list(range(2, REQUEST_COUNT + 2))
        assert list(followed_values) == [[key] * 3 for key in keys]
        assert list(other_results) == ["connected", "lost"]
        assert request("/fork") == [0, ["child"], "connected"]
        request("/hold")
        assert len(store.keys("/held/", consistency="linearizable")) == 1
    assert store.keys("/held/", consistency="linearizable") == store.keys("/locks/") == []
