"""The probe for a system call filter, with stand-ins for the filter and for the C library."""

import errno
import os

import pytest

from danube_raft.errors import ConfigInvalid
from danube_raft.node.system import syscall_filter

pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")


def fail_calls(monkeypatch, names):
    def fail(*_):
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    monkeypatch.setattr(syscall_filter, "read_counters", lambda _: {"Seccomp": 2})
    for name in names:
        monkeypatch.setattr(os, name, fail)


def test_denied_call_names_the_directive(monkeypatch):
    fail_calls(monkeypatch, ["sched_setscheduler"])
    with pytest.raises(ConfigInvalid, match="SystemCallFilter=sched_setscheduler"):
        syscall_filter.check_syscall_filter()


def test_c_library_without_the_calls_is_not_taken_for_a_filter(monkeypatch):
    fail_calls(monkeypatch, ["sched_setscheduler", "sched_getscheduler", "sched_getparam"])
    syscall_filter.check_syscall_filter()
