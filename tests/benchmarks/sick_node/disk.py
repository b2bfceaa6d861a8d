"""A disk whose fsync takes as long as a scenario specifies.

A seccomp filter suspends each `fsync` and `fdatasync` of a node until this process responds; see seccomp_unotify(2).
Unlike a preloaded library, that also works for etcd, which makes its system calls directly. The call never reaches the
real disk, whose latency therefore adds no noise. Concurrent calls do not wait for each other.
"""

from __future__ import annotations

import asyncio
import ctypes
import fcntl
import os
import platform
import select
import struct
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

from tests.benchmarks.sick_node.network import call_libc

SYSTEM_CALLS = {"x86_64": (317, 74, 75), "aarch64": (277, 82, 83)}
"""The numbers of seccomp, fsync and fdatasync."""
BPF_LOAD_WORD, BPF_JUMP_IF_EQUAL, BPF_RETURN = 0x20, 0x15, 0x06
RET_ALLOW, RET_USER_NOTIF = 0x7FFF_0000, 0x7FC0_0000
SET_MODE_FILTER, FLAG_NEW_LISTENER = 1, 1 << 3
FLAG_WAIT_KILLABLE_RECV = 1 << 5
"""Only a fatal signal interrupts the call, as on a real disk. Requires Linux 5.19."""
IOCTL_NOTIF_RECV, IOCTL_NOTIF_SEND = 0xC050_2100, 0xC018_2101
NOTIFICATION, SUCCESS_RESPONSE = struct.Struct("Q72x"), struct.Struct("Q16x")
"""Both start with the ID of the call."""


def _install_filter() -> int:
    """Intercept the calls of this thread and its future children. Returns the descriptor that reports them."""
    seccomp, fsync, fdatasync = SYSTEM_CALLS[platform.machine()]
    # An instruction is an opcode, the distances to jump if true and if false, and an operand.
    instructions = [
        (BPF_LOAD_WORD, 0, 0, 0),
        (BPF_JUMP_IF_EQUAL, 1, 0, fsync),
        (BPF_JUMP_IF_EQUAL, 0, 1, fdatasync),
        (BPF_RETURN, 0, 0, RET_USER_NOTIF),
        (BPF_RETURN, 0, 0, RET_ALLOW),
    ]
    buffer = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(buffer))
    return call_libc("syscall", seccomp, SET_MODE_FILTER, FLAG_NEW_LISTENER | FLAG_WAIT_KILLABLE_RECV, program)


class Disk:
    """The disk of one node."""

    def __init__(self, loop: asyncio.AbstractEventLoop, stack: ExitStack) -> None:
        self.latency_s = 0.0
        self.delayed_call_count = 0
        self._stalled_until = 0.0
        self._loop = loop
        self._stack = stack

    def stall(self, duration_s: float) -> None:
        """Complete no new fsync for this long."""
        self._stalled_until = time.monotonic() + duration_s

    def attach(self, start_process: Callable[[], subprocess.Popen]) -> subprocess.Popen:
        """Start a process that uses this disk, as its children will."""
        # A filter cannot be removed, so it gets a thread of its own.
        with ThreadPoolExecutor(1) as thread:
            listener = thread.submit(_install_filter).result()
            self._stack.callback(os.close, listener)
            self._loop.call_soon_threadsafe(self._loop.add_reader, listener, self._receive_call, listener)
            return thread.submit(start_process).result()

    def _receive_call(self, listener: int) -> None:
        poll = select.poll()
        poll.register(listener, select.POLLIN)
        events = dict(poll.poll(0)).get(listener, 0)
        if events & select.POLLHUP:
            self._loop.remove_reader(listener)
        elif events & select.POLLIN:
            with suppress(FileNotFoundError):  # The caller was killed or interrupted.
                (call_id,) = NOTIFICATION.unpack(fcntl.ioctl(listener, IOCTL_NOTIF_RECV, NOTIFICATION.pack(0)))
                now = time.monotonic()
                due_at = max(self._stalled_until, now + self.latency_s)
                self.delayed_call_count += due_at > now
                self._loop.call_at(due_at, _complete_call, listener, call_id)


def _complete_call(listener: int, call_id: int) -> None:
    with suppress(FileNotFoundError):  # The caller was killed.
        fcntl.ioctl(listener, IOCTL_NOTIF_SEND, SUCCESS_RESPONSE.pack(call_id))
