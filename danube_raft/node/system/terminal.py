"""Keeps stored text from controlling the operator's terminal, or from reordering what it displays.

Text for a terminal is escaped where it is written, so no command can omit it. Pipes and files receive it unchanged.

The escapes are those of JSON. In serialized JSON, the escaped characters occur only inside strings, so the output still
parses to the same value. Joiners, directional marks and variation selectors are ordinary text, and are not escaped.
"""

from __future__ import annotations

import re
import sys
from typing import Any, TextIO

_UNSAFE_PATTERN = re.compile(
    r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u2028\u2029]|\r(?!\n)"  # controls, except tabs and line endings
    r"|[\u202a-\u202e\u2066-\u206f]"  # bidirectional embeddings, overrides and isolates
)


def escape_for_terminal(text: str) -> str:
    """Escape control and bidirectional formatting characters. Escaping the result again changes nothing."""
    return _UNSAFE_PATTERN.sub(lambda match: f"\\u{ord(match[0]):04x}", text)


def escape_for_stream(text: str, stream: TextIO | None) -> str:
    """Return the text as `stream` will display it, for a caller that needs its width."""
    return escape_for_terminal(text) if isinstance(stream, Terminal) else text


class Terminal:
    """A text stream that escapes what it writes to `stream`."""

    def __init__(self, stream: TextIO) -> None:
        self.stream = stream

    def write(self, text: str) -> int:
        self.stream.write(escape_for_terminal(text))
        return len(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.stream, name)


def protect_terminals() -> None:
    """Replace `sys.stdout` and `sys.stderr` with a `Terminal` if they are terminals."""
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is not None and not isinstance(stream, Terminal) and stream.isatty():
            setattr(sys, name, Terminal(stream))


def redraw(stream: Any, clear_sequence: str, text: str) -> None:
    """Write the control sequence that clears a part of a terminal, then the escaped text, and flush."""
    target = stream.stream if isinstance(stream, Terminal) else stream
    target.write(clear_sequence + escape_for_terminal(text))
    target.flush()
