"""Records the `os` calls that modify a disk, and injects a failure at any one of them."""

import os


class Calls:
    """Records the name of every `os` call that modifies a disk, and fails the nth. A failing write writes half of its
    data. With `for_good`, all later calls except `close` also fail, as if the process had exited.
    """

    NAMES = ("open", "pwrite", "fsync", "fdatasync", "close", "replace", "unlink", "ftruncate")

    def __init__(self, monkeypatch, failing=-1, error=None, *, for_good=False):
        self.made = []
        self._for_good = for_good
        for name in self.NAMES:
            monkeypatch.setattr(os, name, self._wrap(name, getattr(os, name), failing, error))

    def _wrap(self, name, call, failing, error):
        def wrapped(*args, **kwargs):
            self.made.append(name)
            if len(self.made) - 1 == failing and error is not None:
                if name == "pwrite":
                    call(args[0], bytes(args[1])[: len(args[1]) // 2], args[2])
                raise error
            if self._for_good and 0 <= failing < len(self.made) and name != "close" and error is not None:
                raise error
            return call(*args, **kwargs)

        return wrapped
