"""Child processes that run our code in this interpreter: how they start, and the messages on their pipes.

Every message is one line of JSON. The parent writes requests to the child's standard input, because `ps` would show
command-line arguments. A child that responds writes to its standard output:

    ["progress", text]   ["warning", text]   ["result", value]   ["error", [code, message]]

`start_child` gives a child a process group of its own, so that a terminal's signals reach only its parent.
`fork_child` runs a function instead of a module, for a caller that has no threads yet. Clients import this module on
every platform.
"""

from __future__ import annotations

import gc
import json
import os
import selectors
import shutil
import site
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import IO, Any, Final, Protocol
from weakref import WeakValueDictionary

from danube_raft import errors

PROGRESS: Final = "progress"
WARNING: Final = "warning"
RESULT: Final = "result"
ERROR: Final = "error"

MAX_VARIABLE_BYTES = 130_000
"""Linux starts no program with an environment variable of 128 KiB."""

owned_children: Final[WeakValueDictionary[int, object]] = WeakValueDictionary()
"""By process ID, the objects that will read the exit status of a child (`orphans.py`)."""


# ---------------------------------------------------------------- in the parent


def describe_missing_interpreter() -> str:
    """Return why this program cannot start children, or an empty string if it can."""
    # In a bundle, `sys.executable` is the application, which would ignore our arguments and run itself again.
    if getattr(sys, "frozen", False) and not Path(sys.executable or "").name.startswith("python"):
        return "this program is a frozen bundle without a Python interpreter"
    if not sys.executable or shutil.which(sys.executable) is None:
        return f"sys.executable = {sys.executable!r} is not a Python interpreter"
    return ""


def child_command(module: str, *arguments: str) -> list[str]:
    """Return the command line of a child. Raises OSError if there is no interpreter.

    `-P` keeps files in the working directory from replacing our modules.
    """
    if reason := describe_missing_interpreter():
        raise OSError(reason)
    return [sys.executable, "-P", "-m", module, *arguments]


def child_environment() -> dict[str, str]:
    """Return the environment of a child, in which it also finds the packages that only our `sys.path` lists.

    The application's directories come last, so that they cannot replace a module of the interpreter's own directories.
    """
    entries = [Path(entry).resolve() for entry in sys.path if isinstance(entry, str) and _is_inheritable(entry)]
    entries.sort(key=lambda entry: not _belongs_to_interpreter(entry))
    inherited_entries = os.environ["PYTHONPATH"].split(os.pathsep) if os.environ.get("PYTHONPATH") else []
    python_path = os.pathsep.join(dict.fromkeys([*inherited_entries, *map(str, entries)]))
    if len(os.fsencode(python_path)) > MAX_VARIABLE_BYTES:
        return dict(os.environ)
    return os.environ | {"PYTHONPATH": python_path}


def _is_inheritable(entry: str) -> bool:
    """Whether a child gets this entry of `sys.path`. It gets the working directory only if this package is there."""
    try:
        directory = Path(entry).resolve()
        # An entry within a zip file does not exist as a path.
        if directory.exists() and directory.samefile(os.curdir):
            return directory == Path(errors.__file__).resolve().parents[1]
    except OSError:
        return False
    return os.pathsep not in str(directory)


def _belongs_to_interpreter(directory: Path) -> bool:
    standard_library = Path(os.__file__).resolve().parent
    site_dirs = [Path(entry).resolve() for entry in (*site.getsitepackages(), site.getusersitepackages())]
    return directory.is_relative_to(standard_library) or directory in site_dirs


def start_child(module: str, *arguments: str, responds: bool = False, **options: Any) -> subprocess.Popen[bytes]:
    """Start a child with unbuffered pipes. `options` are those of `Popen`. Raises OSError."""
    stdout = subprocess.PIPE if responds else subprocess.DEVNULL
    child = subprocess.Popen(  # noqa: S603 -- this interpreter, our own module
        child_command(module, *arguments),
        env=child_environment(),
        bufsize=0,
        stdin=subprocess.PIPE,
        stdout=stdout,
        process_group=0,
        **options,
    )
    owned_children[child.pid] = child
    return child


def fork_child(work: Callable[[], int]) -> int:
    """Run `work` in a copy of this process, and return its ID. The copy never returns into its parent's code."""
    if pid := os.fork():
        return pid

    exit_code = 1
    try:
        exit_code = work()
    except SystemExit as error:
        exit_code = int(error.code or 0)
    except BaseException as error:  # noqa: BLE001 -- reported as the interpreter would
        sys.excepthook(type(error), error, error.__traceback__)
    finally:
        os._exit(exit_code)


class _HasStdin(Protocol):
    @property
    def stdin(self) -> IO[bytes] | None: ...


def send_request(child: _HasStdin, request: object) -> None:
    """Send a JSON value. If the child has exited, the caller learns that from its output or its exit code."""
    assert child.stdin is not None
    line = f"{json.dumps(request)}\n".encode()
    with suppress(BrokenPipeError):
        while line:
            line = line[os.write(child.stdin.fileno(), line) :]


def parse_message(line: bytes) -> tuple[str, Any]:
    """Return the kind and the value of a child's message, or raise the error that it reports."""
    kind, value = json.loads(line)
    if kind == ERROR:
        raise errors.from_wire(*value)
    return kind, value


class MessageReader:
    """Reads a child's messages without blocking on a partial line."""

    def __init__(self, child: subprocess.Popen[bytes]) -> None:
        assert child.stdout is not None
        self._output = child.stdout
        self._partial_line = b""
        os.set_blocking(self._output.fileno(), False)

    def read(self, wait_s: float = 0) -> Iterator[tuple[str, Any]]:
        """Wait for output, and parse all complete messages. Raises EOFError once the child has closed the pipe."""
        with selectors.PollSelector() as selector:
            selector.register(self._output, selectors.EVENT_READ)
            selector.select(wait_s)
        output = self._output.read()
        if output == b"":
            raise EOFError
        *lines, self._partial_line = (self._partial_line + (output or b"")).split(b"\n")
        return map(parse_message, lines)


# ---------------------------------------------------------------- in the child


def prepare_child(name: str, parent_pid: int, *, is_expendable: bool = False) -> None:
    """Name this process, and have it die with its parent.

    An expendable process does one repeatable task: it is the OOM killer's first choice and collects no garbage.
    """
    from danube_raft.node.system import prctl  # noqa: PLC0415 -- it cannot be imported on Windows

    prctl.die_with_parent(parent_pid)
    prctl.set_process_name(name.encode())
    if is_expendable:
        with suppress(OSError):
            Path("/proc/self/oom_score_adj").write_text("1000")
        gc.disable()


def read_request() -> Any:
    """Wait for the parent's next request. Exits if the parent has closed the pipe."""
    line = sys.stdin.buffer.readline()
    if not line:
        sys.exit()
    return json.loads(line)


def format_message(kind: str, value: object = "") -> str:
    """Return a message's line, without the line break."""
    return json.dumps([kind, value])


def send_message(kind: str, value: object = "") -> None:
    """Send a message to the parent. Raises BrokenPipeError."""
    print(format_message(kind, value), flush=True)  # noqa: T201 -- read by the parent
