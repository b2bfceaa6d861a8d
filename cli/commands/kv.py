"""`danube-raft get | ls | put | delete | cas | next-id`: read and write keys.

A VALUE that is valid JSON is stored as JSON, with sorted keys and no whitespace. Other text is stored as a JSON string:

    put k 2.5                2.5              a number
    put k hello              "hello"          a string
    put k '{"b":1,"a":2}'    {"a":2,"b":1}    an object
    put k '"5"'              "5"              a string that would be a number without its quotes
    put k '{b:1}'            rejected         text that starts with { [ or " must be valid JSON
    put k 1.10               rejected         readers would lose a digit, and a version was probably meant
    put k 77950e8            rejected         no program prints a number like this, and a hash was probably meant

A number outside the range of a double (1e999) is also rejected, because the user meant neither infinity nor a string.
`--text` stores any VALUE as a string, and `--raw` stores its bytes unchanged. `-` reads the value from stdin, which
must not be empty, because that is all that a failed command before the pipe leaves.

A value that is not JSON belongs to clients that do not decode it, such as etcd's. They would read the quotes of a JSON
string as part of the value, so text that gets its quotes here never replaces such a value.
"""

from __future__ import annotations

import json
import os
import sys
from contextlib import nullcontext
from decimal import Decimal
from itertools import chain, islice
from typing import TYPE_CHECKING, Annotated, Any

import typer

from danube_raft.errors import InvalidArgument, PermissionDenied
from danube_raft.text_encoding import decode_text
from danube_raft.wire import client as wire

from ..confirmation import DryRunOption
from ..consistency import CopyConsistency, CopyConsistencyOption, explain_consistency, suggest_stale_option
from ..exit_codes import FAILED, NOT_FOUND
from ..json_text import (
    NonFiniteNumberError,
    NumberLiteral,
    RepeatedNameError,
    dump_json,
    is_json,
    parse_float_literal,
    parse_input_json,
)
from ..lease_id import resolve_lease_id
from ..options import (
    ConsistencyOption,
    KeyArgument,
    KeyOrPrefix,
    KeysOnlyOption,
    PrefixOption,
    Settings,
    count_option,
    duration_option,
    parse_duration_ms,
    parse_key_argument,
    parse_text_argument,
    read_stdin,
    with_settings,
)
from ..output import (
    Format,
    column_headers,
    fail,
    format_key,
    format_value,
    key_to_json,
    print_line,
    record_to_json,
    show,
    show_json,
    show_records,
    show_result,
    suggest_prefix,
    value_to_json,
    warn,
)
from ..progress import ProgressBar

if TYPE_CHECKING:
    from danube_raft.client.record import Record, SwapResult
    from danube_raft.client.sync.store import MetadataStore

LS_PAGE_KEYS = 1_000
"""Keys in one page of `ls`."""
BYTE_AFTER_SLASH = b"0"

BYTE_ORDER_MARK = "\ufeff"
"""Windows editors prepend it to text. It is never part of a value."""

VALUE_HELP = (
    "JSON, or plain text to store as a JSON string. A value that starts with "
    '{ [ or " must be valid JSON. `-` reads stdin. If a value starts with a dash, put `--` before KEY. '
    "A number is not stored if readers would get other digits, as with 1.10 or 77950e8: use --text for a string."
)
EMPTY_STDIN_MESSAGE = "stdin is empty: check the command before the pipe. For an empty value, pass '' instead of -"
KeepLeaseOption = Annotated[
    bool | None,
    typer.Option(
        "--keep-lease/--no-keep-lease",
        help="Keep the lease or TTL of an existing key, or make the key permanent. A key that has a lease or TTL "
        "needs one of these, --ttl or --lease.",
        show_default=False,
    ),
]
LeaseOption = Annotated[
    str | None,
    typer.Option(
        metavar="ID",
        help="Attach the key to this lease. The key is deleted when the lease expires or is revoked.",
    ),
]
TextOption = Annotated[bool, typer.Option("--text", help="Treat each value as a string, even if it looks like JSON.")]


class _QuotedText(bytes):
    """A JSON string whose quotes the user has not typed."""


def encode_value_argument(text: str, *, is_stored: bool = True) -> bytes:
    """Convert a VALUE argument to the bytes to store, or only to compare with. Raises typer.BadParameter."""
    text = _read_text_argument(text)
    try:
        value = parse_user_json(text)
        if is_stored:
            _reject_accidental_number(value)
        return encode_json(value)
    except (json.JSONDecodeError, NonFiniteNumberError) as error:
        if text.lstrip().startswith(("{", "[", '"')):
            raise typer.BadParameter(
                f"VALUE starts with {text.lstrip()[0]} but is not valid JSON ({error}): correct it, and put it in "
                "single quotes so that the shell keeps the double quotes; write a string as '\"hello\"', or store "
                "the bytes with --raw, or the text with `put --text`"
            ) from None
        return _QuotedText(encode_json(text))
    except RepeatedNameError as error:
        raise typer.BadParameter(f"in VALUE, {error}: keep one, or store the bytes with --raw") from None
    except (ValueError, RecursionError):
        raise typer.BadParameter(
            "VALUE is nested too deeply or contains a number that is too long: to store a string, use `put --text`"
        ) from None


def _keeps_its_digits(text: str) -> bool:
    """Whether a JSON reader gets the digits of this number, in plain or in scientific notation."""
    number = Decimal(repr(json.loads(text)))
    mantissa, has_exponent, _ = text.lower().partition("e")
    if has_exponent:
        return mantissa == f"{number:e}".partition("e")[0]
    return text in (f"{number:f}", f"{number:f}.0")


def _reject_accidental_number(value: Any) -> None:
    """Reject a bare number whose digits a JSON reader would change. Inside an object or a list, it is deliberate."""
    if isinstance(value, NumberLiteral) and not _keeps_its_digits(value.text):
        number = json.loads(value.text)
        raise typer.BadParameter(
            f"VALUE {value.text} would be read as the number {number}: for a string, write '\"{value.text}\"' or use "
            f"`put --text`; for the number, write {number}"
        )


def parse_user_json(text: str | bytes) -> Any:
    """Parse JSON from the user. Raises ValueError, or typer.BadParameter for a number that is out of range."""
    return parse_input_json(text, _parse_finite_float)


def encode_json(value: Any) -> bytes:
    """Encode a result of `parse_user_json` for storage, preserving the digits of numbers. Raises typer.BadParameter."""
    try:
        return dump_json(value, sort_keys=True).encode()
    except UnicodeEncodeError:
        raise typer.BadParameter("VALUE is not valid Unicode: use --raw to store its bytes") from None


def _parse_finite_float(text: str) -> Any:
    if float(text) in (float("inf"), float("-inf")):
        raise typer.BadParameter(
            f"the number {text[:40]} is out of range: quote it to store a string, or use `put --text`"
        )
    return parse_float_literal(text)


def _read_stdin_text(*, allow_nul: bool) -> str:
    """Read stdin without its final line break. Accepts the CRLF and UTF-16 that Windows editors may write."""
    data = read_stdin()
    try:
        # `--text` may store NUL characters, which at the start of UTF-8 would be taken for UTF-16.
        text = data.decode() if allow_nul and b"\0" in data[:2] else decode_text(data)
    except UnicodeDecodeError:
        raise typer.BadParameter(
            "stdin is not UTF-8 text: convert it to UTF-8, or use --raw to store its bytes"
        ) from None
    return text.removesuffix("\r\n") if text.endswith("\r\n") else text.removesuffix("\n")


def _read_text_argument(argument: str, *, allow_nul: bool = False) -> str:
    if argument != "-":
        return parse_text_argument(argument).removeprefix(BYTE_ORDER_MARK)
    text = _read_stdin_text(allow_nul=allow_nul).removeprefix(BYTE_ORDER_MARK)
    if not text:
        raise typer.BadParameter(EMPTY_STDIN_MESSAGE)
    return text


def _read_raw_argument(argument: str) -> bytes:
    if argument != "-":
        return os.fsencode(argument)
    data = read_stdin()
    if not data:
        raise typer.BadParameter(EMPTY_STDIN_MESSAGE)
    return data


def _encode_value(argument: str, *, raw: bool, text: bool, is_stored: bool = True) -> bytes:
    _reject_raw_with_text(raw, text)
    if raw:
        return _read_raw_argument(argument)
    if text:
        return _QuotedText(encode_json(_read_text_argument(argument, allow_nul=True)))
    return encode_value_argument(argument, is_stored=is_stored)


def _holds_raw_value(record: Record | None) -> bool:
    return record is not None and not is_json(record.raw or b"")


def _reject_quoting_raw_value(store: MetadataStore, key: str | bytes, data: bytes) -> None:
    if not isinstance(data, _QuotedText):
        return
    try:
        record = store.get(key)
    except PermissionDenied:
        # A role may allow writing without reading.
        return
    if _holds_raw_value(record):
        raise typer.BadParameter(
            f"the value of {format_key(key)} is not JSON, and its readers would get the new value in quotes: use --raw "
            "to store plain text, or write a JSON string as '\"hello\"' without --text"
        )


def _reject_raw_with_text(raw: bool, text: bool) -> None:
    if raw and text:
        raise typer.BadParameter("use --raw or --text, not both")


@with_settings()
def get(
    settings: Settings,
    key: KeyOrPrefix,
    prefix: PrefixOption = False,
    keys_only: KeysOnlyOption = False,
    count: Annotated[bool, typer.Option("--count", help="With --prefix, print only the number of keys.")] = False,
    limit: Annotated[int | None, count_option("With --prefix, print at most N records.")] = None,
    revision: Annotated[int | None, count_option("Read the state as of revision N.")] = None,
    consistency: ConsistencyOption = None,
    raw: Annotated[bool, typer.Option("--raw", help="Print the stored bytes unchanged.")] = False,
    text: Annotated[
        bool, typer.Option("--text", help="Print a string without quotes or escapes, and other values as stored.")
    ] = False,
) -> None:
    """Print the value of a key, or all keys with a prefix.

    Exit code 3 if the key does not exist.
    """
    _reject_raw_with_text(raw, text)
    if (raw or text) and (prefix or keys_only):
        option = "--raw" if raw else "--text"
        raise typer.BadParameter(f"{option} prints a single value and cannot be used with --prefix or --keys-only")
    if (limit is not None or count) and not prefix:
        raise typer.BadParameter(f"{'--count' if count else '--limit'} works only with --prefix")

    output_format = settings.format()
    level: wire.Consistency | None = None if consistency is None else consistency.value
    is_stale = level == wire.STALE
    with nullcontext() if is_stale else suggest_stale_option("result"), settings.store() as store:
        if count:
            key_count = store.count(key, revision=revision, consistency=level)
            show_result(output_format, {"count": key_count}, str(key_count))
            return
        if prefix:
            pages = store.pages(key, page_size=limit, revision=revision, keys_only=keys_only, consistency=level)
            show_records(islice(chain.from_iterable(pages), limit), output_format)
            return
        record = store.get(key, revision=revision, consistency=level)
    if record is None:
        fail(f"key {key!r} does not exist{suggest_prefix(key)}", NOT_FOUND)

    if raw:
        sys.stdout.buffer.write(record.raw or b"")
    elif text:
        value = value_to_json(record.raw)
        content = record.raw or b""
        if isinstance(value, str):
            content = value.encode(errors="backslashreplace")
        sys.stdout.buffer.write(content + b"\n")
    elif output_format is Format.JSON:
        fields = record_to_json(record)
        if keys_only:
            del fields["value"]
        show_json(fields)
    elif output_format is Format.TABLE:
        show_records([record], output_format)
    else:
        print_line(format_key(record.key) if keys_only else format_value(record.raw))


@with_settings()
def ls(
    settings: Settings,
    path: Annotated[
        str, typer.Argument(metavar="[PATH]", help="Path to list. [default: the top level]", parser=parse_key_argument)
    ] = "",
    consistency: CopyConsistencyOption = CopyConsistency.LINEARIZABLE,
) -> None:
    """List the direct children of a path.

    Keys are listed like the entries of a directory. A child that has keys below it is shown with a trailing slash.
    """
    with explain_consistency(consistency, "list"), settings.store(consistency=consistency.value) as store:
        children = _list_children(store, path)
    lines = list(map(format_key, children))
    show(settings.format(), list(map(key_to_json, children)), ["KEY"], [[key] for key in lines], lines)


def _list_children(store: MetadataStore, path: str | bytes) -> list[str | bytes]:
    """List the direct children of `path`. If a page ends within a child, the next page skips the rest of it."""
    from danube_raft.wire.byte_key import key_bytes, next_key, prefix_end, to_key

    children: dict[bytes, bool] = {}  # whether it has keys below it
    prefix = key_bytes(path).removesuffix(b"/") + b"/" if path else b""
    start_key = to_key(prefix)
    end_key = prefix_end(to_key(prefix))

    while records := store.range(start_key, end_key, limit=LS_PAGE_KEYS, keys_only=True):
        for record in records:
            # A leading slash is not a separator.
            key = key_bytes(record.key)
            slash_index = key.find(b"/", max(1, len(prefix)))
            child = key if slash_index < 0 else key[:slash_index]
            children[child] = children.get(child, False) or slash_index >= 0
        if len(records) < LS_PAGE_KEYS:
            break
        start_key = next_key(record.key) if slash_index < 0 else to_key(child + BYTE_AFTER_SLASH)

    return [to_key(child + b"/" if has_children else child) for child, has_children in sorted(children.items())]


@with_settings()
def put(
    settings: Settings,
    key: KeyArgument,
    value: Annotated[str, typer.Argument(metavar="VALUE", help=VALUE_HELP)],
    ttl: Annotated[
        str | None,
        duration_option("Delete the key after this time, such as 500ms, 32s or 5m. A bare number means seconds."),
    ] = None,
    lease: LeaseOption = None,
    keep_lease: KeepLeaseOption = None,
    prev: Annotated[bool, typer.Option("--prev", help="Also print the previous value.")] = False,
    raw: Annotated[bool, typer.Option("--raw", help="Store the bytes of VALUE unchanged instead of as JSON.")] = False,
    text: TextOption = False,
) -> None:
    """Store a value under a key.

    To replace a value that is not JSON, such as an etcd client's plain text, with other text, use --raw.

    \b
      danube-raft put /topics/orders '{"partitions": 3}'
      danube-raft put /brokers/b1 ready --ttl 32s
    """
    _check_lease_options(ttl, lease, keep_lease)
    ttl_ms = None if ttl is None else parse_duration_ms("--ttl", ttl)
    data = _encode_value(value, raw=raw, text=text)

    with settings.store() as store:
        _reject_quoting_raw_value(store, key, data)
        lease_id = 0 if lease is None else resolve_lease_id(store, lease)
        if ttl_ms is None:
            put_result = store.put(key, data, prev=prev, lease=lease_id, keep_lease=keep_lease)
        else:
            put_result = store.put_with_ttl(key, data, ttl_ms, prev=prev)

    fields: dict[str, Any] = {"key": key_to_json(key), "revision": put_result.revision, "version": put_result.version}
    header = column_headers(fields)
    row = [format_key(key), put_result.revision, put_result.version]
    lines = ["OK"]
    if ttl_ms is not None:
        fields["renewed"] = put_result.renewed
    if prev:
        previous = put_result.previous
        header.append("PREVIOUS")
        if previous is None:
            fields["previous"] = None
            row.append("")
        else:
            fields["previous"] = record_to_json(previous)
            previous_text = format_value(previous.raw)
            row.append(previous_text)
            lines.append(previous_text)
    show(settings.format(), fields, header, [row], lines)


def _check_lease_options(ttl: str | None, lease: str | None, keep_lease: bool | None) -> None:
    if ttl is not None and lease is not None:
        raise typer.BadParameter("use --ttl or --lease, not both")
    if keep_lease and (ttl is not None or lease is not None):
        raise typer.BadParameter(f"use --keep-lease or {'--lease' if ttl is None else '--ttl'}, not both")


@with_settings()
def delete(
    settings: Settings,
    key: KeyOrPrefix,
    prefix: PrefixOption = False,
    in_steps: Annotated[
        bool,
        typer.Option(
            "--in-steps",
            help="Let --prefix delete more than `delete_max_keys` keys, in several revisions that readers can see.",
        ),
    ] = False,
    dry_run: DryRunOption = False,
) -> None:
    """Delete a key, or all keys with a prefix.

    Prints the number of deleted keys. It is not an error if no key matches.
    """
    if in_steps and not prefix:
        raise typer.BadParameter("--in-steps needs --prefix")
    with settings.store() as store:
        if dry_run:
            removed_count = _preview_delete(store, key, prefix, in_steps, settings.format())
        else:
            removed_count = _delete_prefix(store, key, in_steps) if prefix else store.delete(key)
            show_result(settings.format(), {"removed": removed_count}, str(removed_count))
    if not removed_count and (hint := suggest_prefix(key, is_prefix=prefix)):
        warn(f"no key matches {format_key(key)}{hint}")


def _preview_delete(store: MetadataStore, key: str, is_prefix: bool, in_steps: bool, output_format: Format) -> int:
    """Print the keys that the delete would remove, and return their number."""
    from danube_raft.client.transaction import Key, Prefix
    from danube_raft.config.settings import Config
    from danube_raft.wire.client import validate_before_sending
    from danube_raft.wire.key_operations import DeleteOp, DeletePrefixOp

    from ..migrate.dry_run import RESERVED_KEY_MESSAGE, check_steps, find_reserved_keys, show_changes

    op = DeletePrefixOp(prefix=key) if is_prefix else DeleteOp(key=key)
    validate_before_sending(op.declaration.name, op.to_wire())
    check_steps(store, [Prefix(key).delete() if is_prefix else Key(key).delete()])
    if is_prefix:
        pages = store.pages(key, keys_only=True, consistency="linearizable")
        keys = [record.key for record in chain.from_iterable(pages)]
        reserved_keys = find_reserved_keys(store, keys)
        keys = [listed_key for listed_key in keys if listed_key not in reserved_keys]
    elif find_reserved_keys(store, [key]):
        raise InvalidArgument(RESERVED_KEY_MESSAGE)
    else:
        keys = [] if store.get(key, consistency="linearizable") is None else [key]

    show_changes(output_format, {"delete": keys}, {"removed": len(keys)})
    # No node reports its own limit.
    default_limit = Config().delete_max_keys
    if len(keys) > default_limit and not in_steps:
        warn(f"the delete needs --in-steps, unless the nodes have a higher delete_max_keys than {default_limit:,}")
    return len(keys)


def _delete_prefix(store: MetadataStore, prefix: str, in_steps: bool) -> int:
    def poll_deleted_key_count() -> int:
        # The total is the number of keys left at the first progress update, so a quick delete needs no extra request.
        remaining_keys = store.count(prefix, consistency="stale")
        progress.total = max(progress.total, remaining_keys)
        return progress.total - remaining_keys

    with ProgressBar("deleting the remaining keys", unit="keys", count=poll_deleted_key_count) as progress:
        return store.delete_prefix(prefix, atomic=not in_steps)


@with_settings()
def cas(
    settings: Settings,
    key: KeyArgument,
    values: Annotated[
        list[str],
        typer.Argument(
            metavar="[EXPECTED] NEW",
            help=f"Omit EXPECTED with --absent or --revision. Each value is {VALUE_HELP}",
        ),
    ],
    absent: Annotated[bool, typer.Option("--absent", help="Store NEW only if the key does not exist.")] = False,
    revision: Annotated[int | None, count_option("Store NEW only if the key was last changed at revision N.")] = None,
    ttl: Annotated[str | None, duration_option("Delete the key after this time.")] = None,
    lease: LeaseOption = None,
    keep_lease: KeepLeaseOption = None,
    raw: Annotated[bool, typer.Option("--raw", help="Treat EXPECTED and NEW as bytes instead of JSON.")] = False,
    text: TextOption = False,
) -> None:
    """Compare and swap the value of a key.

    Stores NEW only if the key is in the expected state. Exit code 1 if the comparison fails.

    \b
      danube-raft cas KEY EXPECTED NEW
      danube-raft cas KEY NEW --absent
      danube-raft cas KEY NEW --revision N
    """
    from danube_raft.client.record import Revision

    if absent and revision is not None:
        raise typer.BadParameter("use --absent or --revision, not both")
    _check_lease_options(ttl, lease, keep_lease)
    omits_expected_value = absent or revision is not None
    if omits_expected_value and len(values) != 1:
        raise typer.BadParameter("expected KEY NEW with --absent or --revision")
    if not omits_expected_value and len(values) != 2:
        raise typer.BadParameter("expected KEY EXPECTED NEW, or KEY NEW with --absent or --revision")
    if values.count("-") > 1:
        raise typer.BadParameter("only one of EXPECTED and NEW can come from stdin")

    ttl_ms = None if ttl is None else parse_duration_ms("--ttl", ttl)
    expected: Any
    if absent:
        expected = None
    elif revision is not None:
        expected = Revision(revision)
    else:
        expected = _encode_value(values[0], raw=raw, text=text, is_stored=False)
    data = _encode_value(values[-1], raw=raw, text=text)

    with settings.store(raw=raw) as store:
        if revision is not None:
            _reject_quoting_raw_value(store, key, data)
        lease_id = 0 if lease is None else resolve_lease_id(store, lease)
        result = store.compare_and_swap(key, expected, data, ttl_ms=ttl_ms, lease=lease_id, keep_lease=keep_lease)

    _show_cas_result(key, result, settings.format())
    if not result.swapped:
        if not (raw or omits_expected_value) and _holds_raw_value(result.current):
            fail(f"the value of {format_key(key)} is not JSON, so no EXPECTED can match it without --raw", FAILED)
        raise typer.Exit(FAILED)


def _show_cas_result(key: str, result: SwapResult, output_format: Format) -> None:
    fields: dict[str, Any] = {"key": key_to_json(key), "swapped": result.swapped}
    if result.swapped:
        fields |= {"revision": result.revision, "version": result.version}
    else:
        fields["current"] = None if result.current is None else record_to_json(result.current)

    current_text = "" if result.current is None else format_value(result.current.raw)
    if result.swapped:
        text = "swapped"
        row = [format_key(key), "true", result.revision, result.version, current_text]
    else:
        text = f"not swapped: {current_text if result.current else 'absent'}"
        row = [format_key(key), "false", "", "", current_text]
    show(output_format, fields, ("KEY", "SWAPPED", "REVISION", "VERSION", "CURRENT"), [row], [text])


@with_settings()
def next_id(
    settings: Settings,
    counter: Annotated[
        str,
        typer.Argument(
            metavar="COUNTER",
            help="Name of the counter. A new counter starts at 1, or higher after a recovery.",
            parser=parse_text_argument,
        ),
    ],
    count: Annotated[int, count_option("Allocate N consecutive IDs.")] = 1,
) -> None:
    """Allocate the next ID from a counter.

    No ID is allocated twice. With --count, prints the first of the allocated IDs.
    """
    with settings.store() as store:
        first_id = store.allocate_monotonic_id(counter, count)
    show_result(settings.format(), {"counter": counter, "first": first_id, "count": count}, str(first_id))
