"""A small S3 server in a thread on loopback, with one bucket, that fails on request. It ignores signatures.

`choose_fault` is called with the name of each operation, and returns one of `FAULTS` or None.
"""

import base64
import hashlib
import itertools
import math
import os
import re
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, quote_plus, unquote, urlsplit
from xml.sax.saxutils import escape

BUCKET = "backups"
FAULTS = ("error", "error_200", "error_after_effect", "error_200_after_effect", "disconnect", "no_effect", "corrupt")
"""`no_effect` acknowledges a write without performing it. `corrupt` alters the bytes that are stored or returned."""


def error_response(status, code, message="injected"):
    return status, {}, f"<Error><Code>{code}</Code><Message>{message}</Message></Error>".encode()


def flip_first_byte(data):
    return bytes([data[0] ^ 1]) + data[1:] if data else b"?"


class _Handler(BaseHTTPRequestHandler):
    def handle_request(self):
        url = urlsplit(self.path)
        self.key = unquote(url.path).removeprefix(f"/{BUCKET}").removeprefix("/")
        self.query = dict(parse_qsl(url.query, keep_blank_values=True))
        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with self.server.mock.lock:
            response = self.server.mock.respond(self)
        if response:
            status, headers, body = response
            with suppress(ConnectionError):
                self.send_response(status)
                for name, value in (headers | {"Content-Length": len(body)}).items():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(b"" if self.command == "HEAD" else body)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = handle_request  # noqa: N815

    def log_message(self, *_):
        pass

    def operation(self):
        if "uploadId" in self.query:
            return {"PUT": "upload_part", "POST": "complete_upload", "DELETE": "abort_upload"}[self.command]
        if self.command == "POST":
            return "create_upload" if "uploads" in self.query else "bulk_delete"
        if "x-amz-copy-source" in self.headers:
            return "copy"
        return self.command.lower() if self.key else "list"


class S3Mock:
    def __init__(self):
        self.objects, self.lock = {}, threading.Lock()
        self.choose_fault = lambda _: None
        self.checksums = "optional"
        """Or "required", as with Object Lock, or "unsupported", or "unsupported_in_parts"."""
        self.has_bulk_delete = self.encodes_keys = True
        self.page_size = 1_000
        self.max_objects = math.inf
        self.full_response = error_response(403, "QuotaExceeded")
        """The response to an upload while the bucket has `max_objects` objects."""
        self._metadata, self._uploads, self._upload_ids = {}, {}, itertools.count()
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), _Handler)
        self._server.mock = self
        self.endpoint = f"http://127.0.0.1:{self._server.server_port}"
        self.environment = {
            "AWS_ENDPOINT_URL": self.endpoint,
            "AWS_METADATA_ENDPOINT": self.endpoint,
            "AWS_ACCESS_KEY_ID": "MOCKACCESSKEYID",
            "AWS_SECRET_ACCESS_KEY": "mock-secret",
        }

    def use(self, monkeypatch):
        """Make this server the only target of this process and of its children."""
        for name in list(os.environ):
            if name.startswith("AWS_") or name.lower().endswith("_proxy"):
                monkeypatch.delenv(name)
        for name, value in self.environment.items():
            monkeypatch.setenv(name, value)

    def __enter__(self):
        threading.Thread(target=self._server.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self._server.shutdown()
        self._server.server_close()

    def respond(self, request):
        operation = request.operation()
        fault = request.fault = self.choose_fault(operation) or ""
        if fault not in ("error", "error_200"):
            response = getattr(self, f"_{operation}")(request)
        if fault.startswith("error"):
            # With status 200, obstore recognizes only the codes InternalError and SlowDown as errors.
            return error_response(200 if "200" in fault else 503, "ServiceUnavailable")
        return None if fault == "disconnect" else response

    def _store(self, request, data, metadata):
        if request.fault != "no_effect":
            self.objects[request.key] = flip_first_byte(data) if request.fault == "corrupt" else data
            self._metadata[request.key] = metadata

    def _list(self, request):
        prefix, token = request.query.get("prefix", ""), int(request.query.get("continuation-token", 0))
        assert request.query["delimiter"] == "/"
        is_encoded = self.encodes_keys and request.query.get("encoding-type") == "url"
        entries = {}
        for key in sorted(key for key in self.objects if key.startswith(prefix)):
            name, slash, _ = key.removeprefix(prefix).partition("/")
            text = quote_plus(prefix + name + slash, safe="/") if is_encoded else escape(prefix + name + slash)
            entries[text] = (
                f"<CommonPrefixes><Prefix>{text}</Prefix></CommonPrefixes>"
                if slash
                else f"<Contents><Key>{text}</Key><Size>{len(self.objects[key])}</Size>"
                "<LastModified>2026-01-01T00:00:00.000Z</LastModified></Contents>"
            )
        end = token + self.page_size
        body = "".join(list(entries.values())[token:end]) + "<EncodingType>url</EncodingType>" * is_encoded
        if end < len(entries):
            body += f"<IsTruncated>true</IsTruncated><NextContinuationToken>{end}</NextContinuationToken>"
        body = f'<ListBucketResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/">{body}</ListBucketResult>'.encode()
        return 200, {}, body[:-5] if request.fault == "corrupt" else body

    def _get(self, request):
        if (data := self.objects.get(request.key)) is None:
            return error_response(404, "NoSuchKey")
        etag = f'"{hashlib.sha256(data).hexdigest()}"'
        if request.headers.get("If-Match", etag) != etag:
            return error_response(412, "PreconditionFailed")
        headers = {"ETag": etag, "Last-Modified": "Thu, 01 Jan 2026 00:00:00 GMT"} | self._metadata.get(request.key, {})
        if "Range" not in request.headers:
            return 200, headers, data[:-1] if request.fault == "corrupt" else data
        first, last = map(int, re.findall(r"\d+", request.headers["Range"]))
        part = data[first : last + 1]
        headers["Content-Range"] = f"bytes {first}-{first + len(part) - 1}/{len(data)}"
        return 206, headers, flip_first_byte(part) if request.fault == "corrupt" else part

    _head = _get

    def _create_upload(self, request):
        if len(self.objects) >= self.max_objects:
            return self.full_response
        if self.checksums == "unsupported" and "x-amz-checksum-algorithm" in request.headers:
            return error_response(400, "InvalidArgument", "Unsupported header 'x-amz-checksum-algorithm'")
        metadata = {name: value for name, value in request.headers.items() if name.startswith("x-amz-meta-")}
        self._uploads[upload_id := str(next(self._upload_ids))] = {}, metadata
        return 200, {}, f"<Result><UploadId>{upload_id}</UploadId></Result>".encode()

    def _upload_part(self, request):
        checksum = request.headers.get("x-amz-checksum-sha256")
        if self.checksums == "required" and not checksum:
            return error_response(400, "InvalidRequest", "Content-MD5 OR x-amz-checksum- HTTP header is required")
        if self.checksums == "unsupported_in_parts" and checksum:
            return error_response(400, "InvalidArgument", "Unsupported header 'x-amz-checksum-sha256'")
        assert checksum in (None, base64.b64encode(hashlib.sha256(request.body).digest()).decode())
        if request.query["uploadId"] not in self._uploads:
            return error_response(404, "NoSuchUpload")
        if request.fault != "no_effect":
            parts, _ = self._uploads[request.query["uploadId"]]
            is_corrupt = request.fault == "corrupt"
            parts[int(request.query["partNumber"])] = flip_first_byte(request.body) if is_corrupt else request.body
        return 200, {"ETag": '"part"'} | ({"x-amz-checksum-sha256": checksum} if checksum else {}), b""

    def _complete_upload(self, request):
        if request.query["uploadId"] not in self._uploads:
            return error_response(404, "NoSuchUpload")
        parts, metadata = self._uploads.pop(request.query["uploadId"])
        self._store(request, b"".join(data for _, data in sorted(parts.items())), metadata)
        return 200, {}, b'<CompleteMultipartUploadResult><ETag>"object"</ETag></CompleteMultipartUploadResult>'

    def _abort_upload(self, request):
        self._uploads.pop(request.query["uploadId"], None)
        return 204, {}, b""

    def _copy(self, request):
        source = unquote(request.headers["x-amz-copy-source"]).lstrip("/").removeprefix(f"{BUCKET}/")
        self._store(request, self.objects[source], self._metadata.get(source, {}))
        return 200, {}, b'<CopyObjectResult><ETag>"object"</ETag></CopyObjectResult>'

    def _delete(self, request):
        if request.fault != "no_effect":
            self.objects.pop(request.key, None)
            self._metadata.pop(request.key, None)
        return 204, {}, b""

    def _bulk_delete(self, request):
        if not self.has_bulk_delete:
            return error_response(501, "NotImplemented")
        request.key = re.search("<Key>(.*)</Key>", request.body.decode())[1]
        self._delete(request)
        return 200, {}, f"<DeleteResult><Deleted><Key>{request.key}</Key></Deleted></DeleteResult>".encode()
