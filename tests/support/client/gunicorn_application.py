"""What gunicorn loads: a module-level client, and `django_site.py` on demand.

With `--preload`, the master may create the client before gevent has patched anything. Django itself does not support
that order, because all greenlets would share one database connection, so only the workers import it.
"""

import os

from danube_raft import MetadataStore

store = MetadataStore(os.environ["STORE_ENDPOINT"], timeout_ms=20_000)


def application(environ, start_response):
    from tests.support.client import django_site

    return django_site.application(environ, start_response)
