"""`danube-raft get | ls | put | delete | cas | next-id`: keys and values.

A VALUE that is valid JSON is stored as JSON, with sorted keys and without blanks. Other text is stored as a JSON string:

    put k 1.10               1.10             a number, with the digits that were typed
    put k hello              "hello"          a string
    put k '{"b":1,"a":2}'    {"a":2,"b":1}    an object
    put k '"5"'              "5"              a string that would be a number without its quotes
    put k '{b:1}'            refused          it begins with { [ or ", so it was meant as JSON, but it is not valid

JSON with a number that no double can hold (1e999) is refused too: the user meant neither infinity nor a string. `-` reads
the value from stdin. `--raw` stores the bytes of the VALUE as they are.
"""

from __future__ import annotations

import json
import os
import sys
from itertools import chain, islice
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ..exit_codes import FAILED, NOT_FOUND
from ..json_text import NoJsonError, real, text_of, value_of
from ..options import (
    ConsistencyOption,
    KeyArgument,
    KeyOrPrefix,
    KeysOnlyOption,
    PrefixOption,
    Settings,
    count_option,
    duration_ms,
    key_of,
    time_option,
    unicode_of,
    with_settings,
)
from ..output import (
    Format,
    fail,
    line,
    plain_key,
    plain_record,
    shell_word,
    show,
    show_json,
    show_records,
    show_result,
    shown_key,
    text_value,
    warn,
)
from ..progress import ProgressBar

if TYPE_CHECKING:
    from danube_raft.client.record import Swapped
    from danube_raft.client.sync.store import MetadataStore

LS_KEYS = 1_000
"""Keys in one page of `ls`."""
AFTER_SLASH = b"0"

BYTE_ORDER_MARK = "\ufeff"
"""Editors on Windows put it before a text; no value begins with it."""

VALUE_HELP = (
    "JSON, or plain text, which is stored as a JSON string. What begins with "
    '{ [ or " must be valid JSON. `-` reads stdin. If a value begins with a dash, write `--` before KEY.'
)


def stored(text: str) -> bytes:
    """The bytes to store for a VALUE of the command line; raises typer.BadParameter."""
    text = (_stdin_text() if text == "-" else unicode_of(text)).removeprefix(BYTE_ORDER_MARK)
    try:
        return encoded(typed(text))
    except (json.JSONDecodeError, NoJsonError) as error:
        if text.lstrip().startswith(("{", "[", '"')):
            raise typer.BadParameter(
                f"VALUE begins with {text.lstrip()[0]} but is not valid JSON ({error}): correct it, and put it in single "
                "quotes, so that the shell keeps the double ones; write text as '\"hello\"', or store it as it is with --raw"
            ) from None
        return encoded(text)
    except (ValueError, RecursionError):
        raise typer.BadParameter("VALUE is nested too deeply, or has too long a number") from None


def typed(text: str | bytes) -> Any:
    """The value of a JSON text that a user has typed. Raises ValueError, or typer.BadParameter for a number that nobody could read."""
    return value_of(text, _finite)


def encoded(value: Any) -> bytes:
    """The bytes to store for such a value, in which numbers keep their digits. Raises typer.BadParameter."""
    try:
        return text_of(value, sort_keys=True).encode()
    except UnicodeEncodeError:
        raise typer.BadParameter(
            "VALUE has characters that are not Unicode: store it as it is with --raw"
        ) from None


def _finite(text: str) -> Any:
    if float(text) in (float("inf"), float("-inf")):
        raise typer.BadParameter(f"the number {text[:40]} is out of range: quote it to store a string")
    return real(text)


def _stdin_text() -> str:
    """Standard input without its last line end. Editors on Windows end lines with two characters, and may write UTF-16."""
    data = read_stdin()
    try:
        text = data.decode(json.detect_encoding(data))
    except UnicodeDecodeError:
        raise typer.BadParameter(
            "stdin is not UTF-8 text: save it as UTF-8, or store it as it is with --raw"
        ) from None
    return text.removesuffix("\r\n") if text.endswith("\r\n") else text.removesuffix("\n")


def _bytes(text: str) -> bytes:
    return read_stdin() if text == "-" else os.fsencode(text)


def read_stdin() -> bytes:
    """All of standard input. Raises typer.BadParameter if it is closed."""
    if sys.stdin is None:
        raise typer.BadParameter("standard input is closed")
    return sys.stdin.buffer.read()


@with_settings()
def get(
    settings: Settings,
    key: KeyOrPrefix,
    prefix: PrefixOption = False,
    keys_only: KeysOnlyOption = False,
    count: Annotated[
        bool, typer.Option("--count", help="With --prefix: print only how many there are.")
    ] = False,
    limit: Annotated[int | None, count_option("With --prefix: print at most N records.")] = None,
    revision: Annotated[int | None, count_option("Read the state as of revision N.")] = None,
    consistency: ConsistencyOption = None,
    raw: Annotated[bool, typer.Option("--raw", help="Print the stored bytes as they are.")] = False,
) -> None:
    """Print the value of a key, or all keys with a prefix. Exit code 3 if the key does not exist."""
    if raw and (prefix or keys_only):
        raise typer.BadParameter("--raw prints the bytes of one value: leave out --prefix and --keys-only")
    if (limit is not None or count) and not prefix:
        raise typer.BadParameter(f"{'--count' if count else '--limit'} works only with --prefix")
    how = settings.format()
    with settings.store() as store:
        if count:
            number = store.count(key, revision=revision, consistency=consistency)
            show_result(how, {"count": number}, str(number))
            return
        if prefix:
            pages = store.pages(
                key, page_size=limit, revision=revision, keys_only=keys_only, consistency=consistency
            )
            show_records(islice(chain.from_iterable(pages), limit), how)
            return
        record = store.get(key, revision=revision, consistency=consistency)
    if record is None:
        hint = "; for all keys that begin with it, use --prefix" if key[-1:] in ("/", b"/") else ""
        fail(f"key {key!r} does not exist{hint}", NOT_FOUND)
    if raw:
        sys.stdout.buffer.write(record.raw or b"")
    elif how is Format.JSON:
        shown = plain_record(record)
        if keys_only:
            del shown["value"]
        show_json(shown)
    elif how is Format.TABLE:
        show_records([record], how)
    else:
        line(shown_key(record.key) if keys_only else text_value(record.raw))


@with_settings()
def ls(
    settings: Settings,
    path: Annotated[
        str, typer.Argument(metavar="[PATH]", help="Where to look. [default: the top]", parser=key_of)
    ] = "",
) -> None:
    """List what is directly below a path, like a directory. If a key has keys below it, it ends with a slash."""
    with settings.store() as store:
        found = _children(
            store, path if path[-1:] in ("/", b"/", "") else path + ("/" if isinstance(path, str) else b"/")
        )
    shown = list(map(shown_key, found))
    show(settings.format(), list(map(plain_key, found)), ["KEY"], [[key] for key in shown], shown)


def _children(store: MetadataStore, prefix: str | bytes) -> list[str | bytes]:
    """The keys directly below the prefix. If a page ends inside of a child, the next one begins behind that child."""
    from danube_raft.wire.byte_key import bytes_of, key_of, next_key, prefix_end

    found: dict[bytes, bool] = {}  # whether it has keys below it
    start, end = key_of(bytes_of(prefix)), prefix_end(key_of(bytes_of(prefix)))
    while records := store.range(start, end, limit=LS_KEYS, keys_only=True):
        for record in records:
            # The slash that a key begins with separates nothing.
            key = bytes_of(record.key)
            slash = key.find(b"/", max(1, len(bytes_of(prefix))))
            child = key if slash < 0 else key[:slash]
            found[child] = found.get(child, False) or slash >= 0
        if len(records) < LS_KEYS:
            break
        start = next_key(record.key) if slash < 0 else key_of(child + AFTER_SLASH)
    return [key_of(child + b"/" * below) for child, below in sorted(found.items())]


@with_settings()
def put(
    settings: Settings,
    key: KeyArgument,
    value: Annotated[str, typer.Argument(metavar="VALUE", help=VALUE_HELP)],
    ttl: Annotated[
        str | None, time_option("Delete the key after this time: 500ms, 32s, 5m; a bare number is seconds.")
    ] = None,
    lease: Annotated[
        int | None, typer.Option(metavar="ID", min=1, help="Delete the key when this lease ends.")
    ] = None,
    prev: Annotated[bool, typer.Option("--prev", help="Also print the value that is replaced.")] = False,
    raw: Annotated[
        bool, typer.Option("--raw", help="Store the bytes of VALUE as they are, not as JSON.")
    ] = False,
) -> None:
    """Store a value under a key.

    \b
      danube-raft put /topics/orders '{"partitions": 3}'
      danube-raft put /brokers/b1 ready --ttl 32s
    """
    if ttl is not None and lease is not None:
        raise typer.BadParameter("use --ttl or --lease, not both")
    ttl_ms = None if ttl is None else duration_ms("--ttl", ttl)
    data = _bytes(value) if raw else stored(value)
    with settings.store() as store:
        if ttl_ms is None:
            written = store.put(key, data, prev=prev, lease=lease or 0)
        else:
            written = store.put_with_ttl(key, data, ttl_ms, prev=prev)
    shown: dict[str, Any] = {"key": plain_key(key), "revision": written.revision, "version": written.version}
    header, row, lines = ["KEY", "REVISION", "VERSION"], [shown_key(key), *written[:2]], ["OK"]
    if ttl_ms is not None:
        shown["renewed"] = written.renewed
    if prev:
        old = written.previous
        shown["previous"] = None if old is None else plain_record(old)
        header.append("PREVIOUS")
        row.append("" if old is None else text_value(old.raw))
        lines += [] if old is None else [text_value(old.raw)]
    show(settings.format(), shown, header, [row], lines)
    if value == "-" and not written.renewed:
        _warn_if_empty(settings, key, data, raw, written.revision)


def _warn_if_empty(settings: Settings, key: str | bytes, data: bytes, raw: bool, revision: int) -> None:
    """Warn about an empty value from stdin, which usually means that the previous command in the pipeline has failed."""
    if data == (b"" if raw else b'""'):
        options = f"--exact --revision {revision - 1} --endpoints {shell_word(settings.endpoints)}"
        if settings.key_file is not None:
            options += f" --key-file {shell_word(settings.key_file)}"
        argument = shell_word(key)
        command = f"{options} -- {argument}" if argument.startswith("-") else f"{argument} {options}"
        warn(
            f"stdin was empty, so {shown_key(key)} now has an empty value. To undo the write, run: danube-raft restore {command}"
        )


@with_settings()
def delete(settings: Settings, key: KeyOrPrefix, prefix: PrefixOption = False) -> None:
    """Delete a key, or all keys with a prefix. Prints how many keys there were; none is not an error."""
    with settings.store() as store:
        removed = _delete_prefix(store, key) if prefix else store.delete(key)
    show_result(settings.format(), {"removed": removed}, str(removed))


def _delete_prefix(store: MetadataStore, prefix: str) -> int:
    def count() -> int:
        # The total is what is left when it first takes long: a quick delete needs no more requests than itself.
        left = store.count(prefix, consistency="stale")
        progress.total = max(progress.total, left)
        return progress.total - left

    with ProgressBar("deleting the rest", unit="keys", count=count) as progress:
        return store.delete_prefix(prefix)


@with_settings()
def cas(
    settings: Settings,
    key: KeyArgument,
    values: Annotated[
        list[str],
        typer.Argument(metavar="[EXPECTED] NEW", help=f"Only NEW with --absent or --revision. {VALUE_HELP}"),
    ],
    absent: Annotated[
        bool, typer.Option("--absent", help="Store NEW only if the key does not exist.")
    ] = False,
    revision: Annotated[
        int | None, count_option("Store NEW only if the key was last changed at revision N.")
    ] = None,
    ttl: Annotated[str | None, time_option("Delete the key after this time.")] = None,
    raw: Annotated[
        bool, typer.Option("--raw", help="Take the bytes of EXPECTED and NEW as they are, not as JSON.")
    ] = False,
) -> None:
    """Store a value if the key is as expected (compare and swap). Exit code 1 if it is not.

    \b
      danube-raft cas KEY EXPECTED NEW
      danube-raft cas KEY NEW --absent
      danube-raft cas KEY NEW --revision N
    """
    from danube_raft.client.record import Revision

    if absent and revision is not None:
        raise typer.BadParameter("use --absent or --revision, not both")
    alone = absent or revision is not None
    if len(values) != (1 if alone else 2):
        raise typer.BadParameter(
            "expected KEY NEW with --absent or --revision"
            if alone
            else "expected KEY EXPECTED NEW, or KEY NEW with --absent or --revision"
        )
    if values.count("-") > 1:
        raise typer.BadParameter("only one of EXPECTED and NEW can come from stdin")
    ttl_ms = None if ttl is None else duration_ms("--ttl", ttl)
    given = [_bytes(value) if raw else stored(value) for value in values]
    expected: Any = None if absent else Revision(revision) if revision is not None else given[0]
    with settings.store(raw=raw) as store:
        result = store.compare_and_swap(key, expected, given[-1], ttl_ms=ttl_ms)
    _show_swapped(key, result, settings.format())
    if not result.swapped:
        raise typer.Exit(FAILED)
    if values[-1] == "-":
        _warn_if_empty(settings, key, given[-1], raw, result.revision)


def _show_swapped(key: str, result: Swapped, how: Format) -> None:
    shown: dict[str, Any] = {"key": plain_key(key), "swapped": result.swapped}
    if result.swapped:
        shown |= {"revision": result.revision, "version": result.version}
    else:
        shown["current"] = None if result.current is None else plain_record(result.current)
    current = "" if result.current is None else text_value(result.current.raw)
    simple = "swapped" if result.swapped else f"not swapped: {current if result.current else 'absent'}"
    numbers = (result.revision, result.version) if result.swapped else ("", "")
    row = (shown_key(key), str(result.swapped).lower(), *numbers, current)
    show(how, shown, ("KEY", "SWAPPED", "REVISION", "VERSION", "CURRENT"), [row], [simple])


@with_settings()
def next_id(
    settings: Settings,
    counter: Annotated[
        str,
        typer.Argument(
            metavar="COUNTER", help="Name of the counter; a new one begins with 1.", parser=unicode_of
        ),
    ],
    count: Annotated[int, count_option("Take N ids in a row.")] = 1,
) -> None:
    """Take the next id of a counter: no id is given out twice. With --count, prints the first of the ids."""
    with settings.store() as store:
        first = store.allocate_monotonic_id(counter, count)
    show_result(settings.format(), {"counter": counter, "first": first, "count": count}, str(first))
