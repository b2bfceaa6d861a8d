"""A backup location in an S3 bucket, through the library obstore. The `AWS_*` environment variables configure it.

- No message contains a secret. A URL with credentials is rejected without being quoted. Of a server's error response,
  which can repeat the signed request, only the code and the message are reported.
- A request is retried only briefly, because the node retries a failed backup, and an operator waits for a command.
- An object is read in ranges, each on condition that the object has not changed.
- An upload carries checksums, as Object Lock requires, and the object appears only when the upload is complete.
- A response is no evidence that a write or a delete has or has not taken effect. Callers read or list afterwards.
"""

from __future__ import annotations

import os
import re
import secrets
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, urlencode

from danube_raft.backup.location import NAME_PREFIX, ProgressCallback, StoredFile
from danube_raft.backup.s3_listing import ListingFailed, Page, fetch_page
from danube_raft.config.tls.pem_files import normalize_pem
from danube_raft.errors import DanubeRaftError, InvalidArgument

if TYPE_CHECKING:
    from obstore.store import ClientConfig, S3Store

PART_BYTES = 5 << 20
"""The size of a downloaded range, and the minimum size of an uploaded part. S3 accepts no smaller parts."""
MAX_PARTS = 9_000
"""S3 accepts 10,000 parts. The rest is a margin for the overhead of encryption."""
MAX_REPLAYED_PARTS = 4
"""obstore reads fewer parts than this before it reports that the server has rejected the first parts."""
REQUEST_TIMEOUT = timedelta(minutes=2)
LISTING_IDLE_TIMEOUT = timedelta(seconds=30)
"""A presigned listing is abandoned for obstore's listing if the server is silent for this long."""
RETRY_TIMEOUT = timedelta(seconds=30)
MAX_RETRIES = 5
FIRST_RETRY_DELAY = timedelta(milliseconds=100)
MAX_CLOCK_SKEW = timedelta(minutes=15)
"""S3 accepts a request from a clock that lags this much, so a presigned URL is valid for that much longer."""
MAX_CAUSE_CHARACTERS = 300

_URL_PATTERN = re.compile(r"s3://([\w.-]+)(?:/(.*))?", re.ASCII | re.IGNORECASE)
_UPLOAD_ID_ATTRIBUTE = "danube-raft-upload"
_ENDPOINT_VARIABLES = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
_SECRET_VARIABLE_PATTERN = re.compile(r"AWS_.*(KEY|KEY_ID|KEY_BASE64|TOKEN)")
_CHECK_CREDENTIALS = "check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
_REMEDY_BY_CODE = {
    "SignatureDoesNotMatch": _CHECK_CREDENTIALS,
    "InvalidAccessKeyId": _CHECK_CREDENTIALS,
    "AccessDenied": "check the credentials and their permissions",
    "NoSuchBucket": "check the bucket name and AWS_ENDPOINT_URL",
    "AuthorizationHeaderMalformed": "check AWS_REGION",
    "RequestTimeTooSkewed": "check this host's clock",
}
_UNKNOWN_CA_REMEDY = (
    "this host lacks the server's CA certificate, so install the system's CA certificates (the package "
    "ca-certificates), or set AWS_CA_BUNDLE to a file with that CA"
)
_KEYLESS_CA = b"""-----BEGIN CERTIFICATE-----
MBkwEqADAgECAgEBMAAwADAAMAAwADAAAwEA
-----END CERTIFICATE-----
"""
"""A certificate whose name and public key are empty, so it can verify nothing."""


class S3Failed(DanubeRaftError):
    """A request to S3 failed."""


class S3AccessDenied(S3Failed):
    """S3 rejected the credentials, or they lack a permission."""


def parse_url(url: str) -> tuple[str, str]:
    """Return the bucket and the key or prefix of an S3 URL, without outer slashes. Raises InvalidArgument."""
    match = _URL_PATTERN.fullmatch(url)
    if match is None or re.search(r"[?@]", url):
        raise InvalidArgument(
            "expected a URL of the form s3://BUCKET/PREFIX, without `@` or `?`: specify credentials in "
            "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and the server in AWS_ENDPOINT_URL"
        )
    key = (match[2] or "").strip("/")
    if key and (not key.isprintable() or {"", ".", ".."} & set(key.split("/"))):
        raise InvalidArgument(f"the path of {url!r} contains `//`, `.`, `..` or a control character")
    return match[1], key


def split_object_url(url: str) -> tuple[str, str]:
    """Return the URL of an object's prefix, and its name. The name is empty if `url` can only be a prefix."""
    bucket, key = parse_url(url)
    if url.endswith("/"):
        return f"s3://{bucket}/{key}", ""
    prefix, _, name = key.rpartition("/")
    return f"s3://{bucket}/{prefix}", name


class _ReplayableChunks:
    """Chunks that can be iterated again from the start, until more than `max_bytes` are read or the source fails."""

    def __init__(self, chunks: Iterable[bytes], max_bytes: int) -> None:
        self._chunks = iter(chunks)
        self._read_chunks: list[bytes] = []
        self._remaining_bytes = max_bytes
        self.can_replay = True

    def __iter__(self) -> Iterator[bytes]:
        yield from self._read_chunks
        # The flag stays false if the source raises an error.
        self.can_replay = False
        for chunk in self._chunks:
            self._remaining_bytes -= len(chunk)
            self.can_replay = self._remaining_bytes >= 0
            self._read_chunks = [*self._read_chunks, chunk] if self.can_replay else []
            yield chunk
            self.can_replay = False
        self.can_replay = self._remaining_bytes >= 0


class S3Prefix:
    """The objects directly below a prefix. The constructor sends no request, and raises InvalidArgument."""

    def __init__(self, url: str, on_progress: ProgressCallback = lambda: None) -> None:
        self._bucket, self._prefix = parse_url(url)
        self._on_progress = on_progress
        self._store = _create_store(self._bucket)
        self._part_bytes = PART_BYTES
        self._upload_id = ""
        """The random ID that the latest `write` has stored in the metadata of its object."""

    def address(self, name: str = "") -> str:
        return f"s3://{self._bucket}/{self._key(name)}"

    def _key(self, name: str) -> str:
        return f"{self._prefix}/{name}".strip("/")

    def list_files(self) -> list[StoredFile]:
        files, _ = self._list_entries()
        return [file for file in files if file.name.startswith(NAME_PREFIX)]

    def list_names(self) -> list[str]:
        files, prefixes = self._list_entries()
        return [file.name for file in files] + prefixes

    def _list_entries(self) -> tuple[list[StoredFile], list[str]]:
        """Return the objects and the prefixes directly below the prefix, with names in place of keys."""
        directory = f"{self._prefix}/" if self._prefix else ""
        with self._convert_errors("list"):
            try:
                pages = list(self._fetch_pages(directory))
            except ListingFailed as error:
                if error.status and error.is_transient:
                    raise
                # A policy may deny presigned URLs, and obstore has proxy and TLS settings that urllib lacks.
                pages = [self._list_with_obstore()]

        # An object with the name of the prefix itself is the marker of a folder.
        objects = [file for page in pages for file in page.objects if file.name != directory]
        files = [file._replace(name=file.name.removeprefix(directory)) for file in objects]
        prefixes = [key.removeprefix(directory) for page in pages for key in page.prefixes if key != directory]
        return files, prefixes

    def _list_with_obstore(self) -> Page:
        """Return the whole listing as one page. Fails if a key is not a clean path."""
        listing = self._store.list_with_delimiter(self._prefix or None)
        self._on_progress()
        # obstore removes the slash at the end of a folder marker.
        items = [item for item in listing["objects"] if item["path"] != self._prefix]
        objects = [StoredFile(item["path"], item["size"], item["last_modified"].timestamp()) for item in items]
        return Page(objects, prefixes=[f"{key}/" for key in listing["common_prefixes"]], next_token="")

    def _fetch_pages(self, directory: str) -> Iterator[Page]:
        query = {"list-type": "2", "encoding-type": "url", "prefix": directory}
        used_tokens = set()
        while True:
            page = _fetch_page_with_retries(_sign_listing_url(self._bucket, query))
            self._on_progress()
            yield page

            token = page.next_token
            if not token:
                return
            if token in used_tokens:
                raise S3Failed(f"cannot list {self.address()}: the server repeats a page of the listing")
            used_tokens.add(token)
            query["continuation-token"] = token

    def has_file(self, name: str) -> bool:
        """Whether the object exists and has content. Some servers present a prefix as an empty object."""
        with self._convert_errors("read", name), suppress(FileNotFoundError):
            return self._store.head(self._key(name))["size"] > 0
        return False

    def read(self, name: str) -> Iterator[bytes]:
        key = self._key(name)
        with self._convert_errors("read", name):
            attributes = self._store.head(key)
            if attributes["e_tag"] is None:
                raise S3Failed(f"cannot read {self.address(name)}: the server's response has no ETag")
            for offset in range(0, attributes["size"], PART_BYTES):
                byte_range = (offset, min(offset + PART_BYTES, attributes["size"]))
                response = self._store.get(key, options={"range": byte_range, "if_match": attributes["e_tag"]})
                if response.meta["size"] != attributes["size"]:
                    raise S3Failed(f"cannot read {self.address(name)}: the server reports different sizes for it")
                self._on_progress()
                yield bytes(response.bytes())

    def enlarge_parts(self, object_bytes: int) -> None:
        """Let `write` and `copy` upload objects of up to this size, before encryption."""
        self._part_bytes = max(self._part_bytes, -(-object_bytes // MAX_PARTS))

    def write(self, name: str, chunks: Iterable[bytes]) -> None:
        """Create or replace an object. If `chunks` raises an error, the upload is not completed."""
        source = _ReplayableChunks(chunks, MAX_REPLAYED_PARTS * self._part_bytes)

        def report_progress() -> Iterator[bytes]:
            for chunk in source:
                self._on_progress()
                yield chunk

        def upload(store: S3Store) -> None:
            attributes = {_UPLOAD_ID_ATTRIBUTE: self._upload_id}
            # After an error, obstore aborts the multipart upload if it can still reach the server.
            with self._convert_errors("write", name):
                store.put(
                    self._key(name),
                    report_progress(),
                    attributes=attributes,
                    chunk_size=self._part_bytes,
                    max_concurrency=2,
                )

        self._upload_id = secrets.token_hex(16)
        checksum_algorithm = os.environ.get("AWS_CHECKSUM_ALGORITHM", "SHA256")
        try:
            upload(_create_store(self._bucket, checksum_algorithm=checksum_algorithm))
        except S3Failed as error:
            # A server without checksums rejects the request that starts the upload, or the first parts.
            if not source.can_replay or not re.search("NotImplemented|HTTP 501|checksum", error.message, re.IGNORECASE):
                raise
            upload(self._store)

    def copy(self, name: str, new_name: str) -> None:
        """Copy an object through this host, because CopyObject has a size limit and carries no checksum."""
        # obstore cannot send a request from the thread in which it consumes an iterator.
        with ThreadPoolExecutor(1) as reader:
            chunks = self.read(name)
            self.write(new_name, iter(lambda: reader.submit(next, chunks, b"").result(), b""))

    def is_from_latest_write(self, name: str) -> bool:
        """Whether the object exists, and was created by the latest `write` or `copy` of this instance."""
        with self._convert_errors("read", name), suppress(FileNotFoundError):
            attributes = self._store.get(self._key(name), options={"head": True}).attributes
            return attributes.get(_UPLOAD_ID_ATTRIBUTE) == self._upload_id
        return False

    def delete(self, name: str) -> None:
        with self._convert_errors("delete", name), suppress(FileNotFoundError):
            self._store.delete(self._key(name))

    @contextmanager
    def _convert_errors(self, operation: str, name: str = "") -> Iterator[None]:
        from obstore.exceptions import BaseError, PermissionDeniedError  # noqa: PLC0415 -- an optional extra

        try:
            yield
        except (BaseError, OSError) as error:
            is_denied = isinstance(error, PermissionDeniedError) or getattr(error, "status", 0) == 403
            error_type = S3AccessDenied if is_denied else S3Failed
            raise error_type(f"cannot {operation} {self.address(name)}: {describe_failure(str(error))}") from None


def _sign_listing_url(bucket: str, query: dict[str, str]) -> str:
    """Return the presigned URL of a listing with the delimiter `/`.

    obstore has the credentials, but signs only URLs of the form ENDPOINT/KEY. The query therefore goes into the
    endpoint, and the slash before the empty key becomes the value of its last parameter.
    """
    from obstore import sign  # noqa: PLC0415 -- an optional extra

    def sign_root(**config: Any) -> str:
        return sign(_create_store(bucket, **config), "GET", "", REQUEST_TIMEOUT + RETRY_TIMEOUT + MAX_CLOCK_SKEW)

    # This signature is discarded, so it needs no real credentials.
    bucket_url = sign_root(access_key_id="-", secret_access_key="-").partition("?")[0]  # noqa: S106
    endpoint = f"{bucket_url}?{urlencode(query, quote_via=quote)}&delimiter="
    if os.environ.get("AWS_SKIP_SIGNATURE", "").lower() in ("1", "true", "on", "yes", "y"):
        return f"{endpoint}/"
    return sign_root(aws_endpoint_url_s3=endpoint, virtual_hosted_style_request=True)


def _fetch_page_with_retries(url: str) -> Page:
    deadline = time.monotonic() + RETRY_TIMEOUT.total_seconds()
    retry_count = 0
    while True:
        try:
            return fetch_page(url, _read_ca_certificates(), LISTING_IDLE_TIMEOUT.total_seconds())
        except ListingFailed as error:
            if not error.is_transient or retry_count == MAX_RETRIES or time.monotonic() > deadline:
                raise
        time.sleep(FIRST_RETRY_DELAY.total_seconds() * 2**retry_count)
        retry_count += 1


def _read_ca_certificates() -> bytes | None:
    """Raises InvalidArgument."""
    ca_file = os.environ.get("AWS_CA_BUNDLE")
    try:
        return normalize_pem(Path(ca_file).read_bytes()) if ca_file else None
    except OSError as error:
        raise InvalidArgument(f"cannot read AWS_CA_BUNDLE {ca_file}: {error.strerror}") from None


def _create_store(bucket: str, **config: Any) -> S3Store:
    """Return a client whose `config` overrides the environment. Raises InvalidArgument."""
    try:
        from obstore.exceptions import BaseError  # noqa: PLC0415 -- an optional extra
        from obstore.store import S3Store  # noqa: PLC0415
    except ImportError:
        raise InvalidArgument("S3 requires the s3 extra: pip install 'danube-raft[s3]'") from None

    _clean_variables()

    client_options: ClientConfig = {"timeout": REQUEST_TIMEOUT}
    if endpoint_variable := next(filter(os.environ.get, _ENDPOINT_VARIABLES), None):
        endpoint = os.environ[endpoint_variable]
        if not re.fullmatch(r"https?://(\[[0-9a-fA-F:.]+\]|[\w.-]+)(:\d{1,5})?(/[\w./-]*)?", endpoint, re.ASCII):
            raise InvalidArgument(f"{endpoint_variable} must have the form https://HOST[:PORT] or http://HOST[:PORT]")
        client_options["allow_http"] = endpoint.startswith("http://")
    if ca_certificates := _read_ca_certificates():
        client_options["root_certificate"] = ca_certificates

    def create(options: ClientConfig) -> S3Store:
        return S3Store(
            bucket,
            client_options=options,
            retry_config={"max_retries": MAX_RETRIES, "retry_timeout": RETRY_TIMEOUT},
            # Not every server implements DeleteObjects.
            disable_bulk_delete=True,
            **config,
        )

    try:
        with suppress(BaseError):
            return create(client_options)
        # obstore requires at least one CA, even for HTTP, and a host may have none. Any other error recurs.
        return create({"root_certificate": _KEYLESS_CA, **client_options})
    except (BaseError, ValueError) as error:
        cause = describe_failure(str(error)).replace("`root_certificate` input", "AWS_CA_BUNDLE")
        raise InvalidArgument(f"the AWS_* environment variables are invalid: {cause}") from None


def _clean_variables() -> None:
    """Remove the line ends and quotes that secret files and env files add. obstore reads the environment itself."""
    for variable in [variable for variable in os.environ if variable.startswith("AWS_")]:
        value = os.environ[variable].strip("\ufeff \t\r\n'\"")
        if not value.isprintable():
            raise InvalidArgument(f"{variable} contains a line break or another control character")
        if not value:
            del os.environ[variable]
        elif value != os.environ[variable]:
            os.environ[variable] = value


def describe_failure(library_message: str) -> str:
    """Reduce an error of obstore to one line with the cause and the remedy, and without secrets."""
    for variable, value in os.environ.items():
        if value and _SECRET_VARIABLE_PATTERN.fullmatch(variable):
            library_message = re.sub(rf"(?<![\w-]){re.escape(value)}(?![\w-])", f"<{variable}>", library_message)
    summary, _, debug_text = library_message.partition("\n\nDebug source:")

    if code := re.search(r"<Code>(\w+)</Code>", summary):
        message = re.search(r"<Message>(.*?)</Message>", summary, re.DOTALL)
        cause = code[1]
        if message:
            cause += f": {message[1].rstrip('.')}"
        remedy = _REMEDY_BY_CODE.get(code[1], "")
    elif "/latest/api/token" in summary or "/latest/meta-data/" in summary:
        cause = "found no credentials in the environment or in the instance metadata"
        remedy = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY (files in ~/.aws are not read)"
    elif status := re.search(r"status code: (\d{3}[\w ]*)", summary):
        cause = f"HTTP {status[1].strip()}"
        remedy = _CHECK_CREDENTIALS if status[1].startswith("403") else ""
    else:
        # The summary of a network error lacks the reason, and its query string can contain a token.
        reasons = re.findall(r'message: "([^"]+)"|(InvalidCertificate)\(\s*(\w+)', debug_text)
        cause = re.sub(r"\?\S+| in [\d.]+\w?s\b.*?(?= - )", "", summary.removeprefix("Generic S3 error: "))
        if reasons:
            cause = ": ".join([cause, *filter(None, reasons[-1])])
        remedy = _UNKNOWN_CA_REMEDY if "UnknownIssuer" in cause else ""

    short_cause = " ".join(cause.split())[:MAX_CAUSE_CHARACTERS]
    return "; ".join(filter(None, (short_cause, remedy)))
