"""Authentication on the etcd port.

    callers.py    the credentials of each request
    calls.py      etcd's Auth service
    logins.py     hashes passwords in threads, and limits the rate of failed logins

The port verifies certificates and passwords. The kv-server verifies tokens and decides what a user may do
(`kv_server/clients/access.py`). No password, hash or token appears in a log line or an error.
"""
