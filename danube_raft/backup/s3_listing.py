"""Sends one ListObjectsV2 request to a presigned URL, and parses the page in the response.

obstore's own listing is only the fallback. It fails on every key that is not a clean path, such as `a//b`, and it takes
an error document with status 200 for an empty bucket. Here, any key is accepted, and only a listing is a success.
"""

from __future__ import annotations

import re
import ssl
from datetime import datetime
from http.client import HTTPException
from typing import NamedTuple
from urllib.error import HTTPError
from urllib.parse import unquote_plus
from urllib.request import HTTPSHandler, build_opener
from xml.etree import ElementTree as ET

from danube_raft.backup.location import StoredFile

MAX_PAGE_BYTES = 16 << 20
"""A page has at most 1,000 keys of 1,024 bytes, and encoding triples their size at most."""
_CONTROL_CHARACTER_PATTERN = re.compile(r"[\0-\x08\x0b\x0c\x0e-\x1f\ufffe\uffff]|&#(x0*1?[0-9a-fA-F]|0*[12]?\d|3[01]);")
"""XML does not allow most of these, but a server that ignores `encoding-type` sends them in keys."""


class Page(NamedTuple):
    """Objects and common prefixes, with their full keys. `next_token` is empty on the last page."""

    objects: list[StoredFile]
    prefixes: list[str]
    next_token: str


class ListingFailed(OSError):
    """A request for a page failed. `status` is the HTTP status, or 0 if there was no response."""

    def __init__(self, message: str, status: int) -> None:
        super().__init__(message)
        self.status = status

    @property
    def is_transient(self) -> bool:
        return self.status in (0, 200, 408, 429) or self.status >= 500


def fetch_page(url: str, ca_certificates: bytes | None, timeout_s: float) -> Page:
    """Raises ListingFailed, whose message may contain secrets."""
    try:
        context = ssl.create_default_context() if url.startswith("https:") else None
        if context and ca_certificates:
            context.load_verify_locations(cadata=ca_certificates.decode("ascii", "ignore"))
        try:
            response = build_opener(HTTPSHandler(context=context)).open(url, timeout=timeout_s)
        except HTTPError as error:
            response = error
        with response:
            status = response.status
            body = response.read(MAX_PAGE_BYTES).decode(errors="replace")
    except (OSError, HTTPException) as error:
        raise ListingFailed(str(getattr(error, "reason", error)), 0) from None

    if status != 200:
        raise ListingFailed(f"status code: {status} {response.reason}: {body}", status)
    try:
        return _parse_page(body)
    except (ET.ParseError, ValueError):
        raise ListingFailed(body if "<Code>" in body else "the response is not a complete listing", status) from None


def _parse_page(body: str) -> Page:
    root = ET.fromstring(_CONTROL_CHARACTER_PATTERN.sub("\ufffd", body))  # noqa: S314 -- expat limits entity expansion
    is_truncated = root.findtext("{*}IsTruncated") == "true"
    next_token = root.findtext("{*}NextContinuationToken", "") if is_truncated else ""
    if root.tag.rpartition("}")[2] != "ListBucketResult" or (is_truncated and not next_token):
        raise ValueError

    decode_key = unquote_plus if root.findtext("{*}EncodingType") == "url" else str
    objects = [
        StoredFile(
            decode_key(item.findtext("{*}Key", "")),
            int(item.findtext("{*}Size", "")),
            datetime.fromisoformat(item.findtext("{*}LastModified", "")).timestamp(),
        )
        for item in root.iterfind("{*}Contents")
    ]
    prefixes = [decode_key(item.text or "") for item in root.iterfind("{*}CommonPrefixes/{*}Prefix")]
    return Page(objects, prefixes, next_token)
