"""Records the `os` calls that modify a disk, and injects a failure at any one of them."""

import os


class DiskCalls:
    """Records the name of every `os` call that modifies a disk, and fails the nth. A failing write writes half of its
    data. With `keeps_failing`, all later calls except `close` also fail, as if the process had exited.
    """

    NAMES = ("open", "pwrite", "fsync", "fdatasync", "close", "replace", "unlink", "ftruncate")

    def __init__(self, monkeypatch, failing_call=-1, error=None, *, keeps_failing=False):
        self.calls = []
        self._keeps_failing = keeps_failing
        for name in self.NAMES:
            monkeypatch.setattr(os, name, self._wrap(name, getattr(os, name), failing_call, error))

    def _wrap(self, name, call, failing_call, error):
        def wrapped(*args, **kwargs):
            self.calls.append(name)
            if len(self.calls) - 1 == failing_call and error is not None:
                if name == "pwrite":
                    call(args[0], bytes(args[1])[: len(args[1]) // 2], args[2])
                raise error
            if self._keeps_failing and 0 <= failing_call < len(self.calls) and name != "close" and error is not None:
                raise error
            return call(*args, **kwargs)

        return wrapped
