"""Prints results in the three output formats: `simple` for people and pipes, `table` for people, `json` for scripts.

JSON output is one line, or one line per event for a stream. A stored value appears in it as JSON if it is valid JSON,
as a string if it is other UTF-8 text, and otherwise as {"base64": …}. Only results go to stdout.

A terminal gets further escapes: see `danube_raft/node/system/terminal.py`.
"""

from __future__ import annotations

import base64
import codecs
import io
import shlex
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from enum import Enum
from typing import TYPE_CHECKING, Any, NoReturn, TextIO

import typer

from danube_raft.errors import DanubeRaftError
from danube_raft.node.system.terminal import escape_for_stream

from .json_text import dump_json, parse_json

if TYPE_CHECKING:
    from danube_raft.client.record import Event, Record


class Format(Enum):
    """Values of --output."""

    SIMPLE = "simple"
    TABLE = "table"
    JSON = "json"


# Characters that would break a line or a column, or control the terminal: C0, DEL, C1 and the line separators.
_CONTROL_ESCAPES = {code: f"\\x{code:02x}" for code in (*range(0x20), *range(0x7F, 0xA0))}
_CONTROL_ESCAPES |= {ord("\n"): "\\n", ord("\r"): "\\r", ord("\t"): "\\t", 0x2028: "\\u2028", 0x2029: "\\u2029"}
# The escapes for JSON text, where a newline, carriage return or tab can only be whitespace between values.
_JSON_ESCAPES = {code: f"\\u{code:04x}" for code in _CONTROL_ESCAPES} | dict.fromkeys(map(ord, "\n\r\t"), " ")
_UNESCAPED_BYTE_VALUES = frozenset(range(0x20, 0x7F)) - set(b"'\\")

_ENCODING_ERROR_HANDLER = "danube_raft.as_json"


def _escape_unencodable(error: UnicodeError) -> tuple[str, int]:
    """Replace the characters that an encoding lacks with JSON escapes such as \\u20ac."""
    assert isinstance(error, UnicodeEncodeError), "this error handler is only used for encoding"
    return dump_json(error.object[error.start : error.end], ensure_ascii=True)[1:-1], error.end


codecs.register_error(_ENCODING_ERROR_HANDLER, _escape_unencodable)


def configure_stdout_encoding() -> None:
    """Configure stdout to accept any text, regardless of the locale.

    Pipes and files get UTF-8, like stored values, so that `put KEY -` and other JSON parsers can read the output. A
    terminal keeps its own encoding.
    """
    if isinstance(sys.stdout, io.TextIOWrapper):
        encoding = sys.stdout.encoding if sys.stdout.isatty() else "utf-8"
        sys.stdout.reconfigure(encoding=encoding, errors=_ENCODING_ERROR_HANDLER)


def escape_controls(text: str) -> str:
    """The text with its control characters escaped, so that it stays on one line and in one column."""
    return text if text.isprintable() else text.translate(_CONTROL_ESCAPES)


def format_key(key: str | bytes) -> str:
    """Format a key as text, with control characters and invalid UTF-8 escaped."""
    return escape_controls(key if isinstance(key, str) else key.decode(errors="backslashreplace"))


def shell_quote(key: str | bytes, stream: TextIO | None = None) -> str:
    """A key as one shell argument. Control characters and invalid UTF-8 need the `$'...'` quoting of bash and zsh.

    So does any character that `stream` would escape, because the displayed argument would name another key.
    """
    if isinstance(key, str) and escape_for_stream(escape_controls(key), stream) == key:
        return shlex.quote(key)
    data = key.encode() if isinstance(key, str) else key
    return "$'" + "".join(chr(byte) if byte in _UNESCAPED_BYTE_VALUES else f"\\x{byte:02x}" for byte in data) + "'"


def key_to_json(key: str | bytes) -> Any:
    """A key as a JSON value."""
    return key if isinstance(key, str) else {"base64": base64.b64encode(key).decode()}


def format_bytes(size: float) -> str:
    """A size with two or three digits."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if size < 1_000 or unit == "GiB":
            break
        size /= 1_024
    decimals = 0 if size >= 10 or unit == "B" else 1
    return f"{size:,.{decimals}f} {unit}"


def format_duration(ms: float) -> str:
    """A duration with two or three digits."""
    for unit, unit_ms, next_unit_threshold in (
        ("ms", 1, 1_000),
        ("s", 1_000, 120),
        ("min", 60_000, 120),
        ("h", 3_600_000, 48),
    ):
        amount = ms / unit_ms
        if amount < next_unit_threshold:
            decimals = 0 if amount >= 10 else 1
            amount_text = f"{amount:.{decimals}f}".removesuffix(".0")
            return f"{amount_text} {unit}"
    return f"{ms / 86_400_000:,.0f} days"


def print_line(text: str) -> None:
    """Print a line and flush it: a reader at the other end of a pipe may be waiting for it."""
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


def print_lines(lines: Iterable[str]) -> None:
    """Print lines, and flush them after the last one, so that no line follows the message of an error."""
    try:
        for text in lines:
            sys.stdout.write(text + "\n")
    except DanubeRaftError:
        sys.stdout.flush()
        raise
    sys.stdout.flush()


def suggest_prefix(key: str | bytes, *, is_prefix: bool = False) -> str:
    """Return the end of a message about a KEY that was probably meant to match more keys, or an empty string."""
    if key[-1:] in ("*", b"*"):
        return "; * is not a wildcard: for all keys that start with the text before it, omit it and use --prefix"
    if key[-1:] in ("/", b"/") and not is_prefix:
        return "; for all keys that start with it, use --prefix"
    return ""


def warn(text: str) -> None:
    """Print a warning as one line on stderr."""
    print(f"warning: {escape_controls(text)}", file=sys.stderr, flush=True)


@contextmanager
def warn_if_incomplete(command: str) -> Iterator[None]:
    """Warn if an error or Ctrl-C stops a command that writes many keys and can be run again."""
    text = f"the {command} is incomplete, and some keys may have been written"
    try:
        yield
    except KeyboardInterrupt:
        warn(f"{text}; run the same command again to continue")
        raise
    except DanubeRaftError:
        warn(f"{text}; fix the error below, then run the same command again")
        raise


def fail(text: str, code: int) -> NoReturn:
    """Print an error and exit with the given code."""
    print(f"error: {text}", file=sys.stderr)
    raise typer.Exit(code)


def show_json(value: Any) -> None:
    """Print a value as one line of JSON."""
    print_line(compact_json(value))


def compact_json(value: Any) -> str:
    """A value as compact JSON."""
    text = dump_json(value)
    try:
        text.encode()
    except UnicodeEncodeError:
        # A stored string has half of a surrogate pair, which has no UTF-8: escape everything.
        return dump_json(value, ensure_ascii=True)
    return text


def show(
    output_format: Format, value: Any, header: Sequence[str], rows: Sequence[Sequence[Any]], lines: Iterable[str]
) -> None:
    """Print a result in the chosen format: `value` as JSON, `rows` as a table, or plain `lines`."""
    if output_format is Format.JSON:
        show_json(value)
    else:
        print_lines(format_table(header, rows) if output_format is Format.TABLE else lines)


def show_result(output_format: Format, fields: dict[str, Any], simple_text: str) -> None:
    """Print a result with a few fields, which are the columns of a table. Simple output is `simple_text`."""
    show(output_format, fields, column_headers(fields), [list(fields.values())], [simple_text])


def column_headers(names: Iterable[str]) -> list[str]:
    """Convert field names to table headers."""
    return [name.upper().replace("_", " ") for name in names]


def show_fields(fields: dict[str, Any], output_format: Format) -> None:
    """Print names with their values: as one object, as a table of two columns, or one per line."""
    rows = [(name, ",".join(item) if isinstance(item, list | tuple) else str(item)) for name, item in fields.items()]
    show(output_format, fields, ("FIELD", "VALUE"), rows, (f"{name}: {escape_controls(value)}" for name, value in rows))


def truncate(width: int, text: str) -> str:
    """Truncate text to `width` characters, ending in three dots if it was cut."""
    return text if len(text) <= width else f"{text[: max(0, width - 3)]}..."


def format_table(header: Sequence[str], rows: Sequence[Sequence[Any]], stream: TextIO | None = None) -> list[str]:
    """Format a table as lines for `stream`, which defaults to stdout.

    The last cell of a row that is shorter than the header does not widen its column.
    """
    stream = stream or sys.stdout
    cells = [
        ["" if cell is None else escape_for_stream(escape_controls(str(cell)), stream) for cell in row] for row in rows
    ]
    rows = [list(header), *cells]
    widths = [
        max(len(row[column]) for row in rows if column < len(row) - 1 or len(row) == len(header))
        for column in range(len(header))
    ]
    return ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]


def value_to_json(raw: bytes | None) -> Any:
    """The stored bytes as a JSON value."""
    if raw is None:
        return None
    try:
        return parse_json(raw)
    except (ValueError, RecursionError):
        pass
    try:
        return raw.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(raw).decode()}


def format_value(raw: bytes | None) -> str:
    """Format stored bytes as text without control characters. Valid JSON remains JSON with the same value."""
    if raw is None:
        return ""
    try:
        text = raw.decode()
    except UnicodeDecodeError:
        return "base64:" + base64.b64encode(raw).decode()
    escaped = escape_controls(text)
    if escaped != text:
        with suppress(ValueError, RecursionError):
            parse_json(text)
            return text.translate(_JSON_ESCAPES).strip()
    return escaped


def record_to_json(record: Record) -> dict[str, Any]:
    """Convert a record to a JSON object, which has no `value` if the record was read without its value."""
    fields = {"key": key_to_json(record.key)}
    if record.raw is not None:
        fields["value"] = value_to_json(record.raw)
    return {
        **fields,
        "create_revision": record.create_revision,
        "mod_revision": record.mod_revision,
        "version": record.version,
        "lease": record.lease,
        "created_at_ms": record.created_at_ms,
    }


def event_to_json(event: Event) -> dict[str, Any]:
    """An event as a JSON object."""
    fields: dict[str, Any] = {"event": event.kind, **record_to_json(event.record)}
    if event.previous is not None:
        fields["previous"] = record_to_json(event.previous)
    return fields


def show_records(records: Iterable[Record], output_format: Format) -> None:
    """Print records as they arrive. Only the table format buffers them, to compute its column widths."""
    if output_format is Format.JSON:
        separator = "["
        for record in records:
            sys.stdout.write(separator + compact_json(record_to_json(record)))
            separator = ","
        print_line("[]" if separator == "[" else "]")
    elif output_format is Format.TABLE:
        rows = [
            (format_key(record.key), format_value(record.raw), record.version, record.mod_revision, record.lease or "")
            for record in records
        ]
        print_lines(format_table(("KEY", "VALUE", "VERSION", "REVISION", "LEASE"), rows))
    else:
        print_lines(map(_format_record, records))


def _format_record(record: Record) -> str:
    key = format_key(record.key)
    return key if record.raw is None else f"{key}\t{format_value(record.raw)}"
