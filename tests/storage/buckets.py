"""Object stores on loopback that count requests and inject faults: emulators behind a proxy, and stand-ins.

A stand-in keeps objects in memory, and follows its provider's documentation where the providers differ. It adds what
the emulators lack, such as an error for one object of a batch. It checks no signatures.
"""

from __future__ import annotations

import bisect
import email.utils
import http.client
import itertools
import json
import re
import threading
import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple, Self
from urllib.parse import parse_qsl, unquote, urlsplit

from tests.storage.servers import AZURE_ACCOUNT, AZURE_KEY, BUCKET

PATIENCE_S = 60


class Request(NamedTuple):
    method: str
    target: str
    headers: Mapping[str, str]
    body: bytes

    @property
    def name(self) -> str:
        return unquote(urlsplit(self.target).path).partition(f"/{BUCKET}")[2].removeprefix("/")

    @property
    def query(self) -> dict[str, str]:
        return dict(parse_qsl(urlsplit(self.target).query))

    @property
    def kind(self) -> str:
        """LIST, or the method. POST is a batch of deletions."""
        return "LIST" if self.method == "GET" and not self.name else self.method


class Response(NamedTuple):
    status: int
    headers: Mapping[str, object] = {}
    body: bytes = b""


class Error(NamedTuple):
    status: int
    code: str
    message: str = "The request has failed."

    def response(self) -> Response:
        text = f"<Error><Code>{self.code}</Code><Message>{self.message}</Message></Error>"
        return Response(self.status, {}, text.encode())


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Bucket

    def respond(self) -> None:
        headers = {name.lower(): value for name, value in self.headers.items()}
        body = self.rfile.read(int(headers.get("content-length", 0)))
        response = self.server.respond(Request(self.command, self.path, headers, body))
        self.send_response_only(response.status)
        for name, value in {"content-length": len(response.body), **response.headers}.items():
            self.send_header(name, str(value))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(response.body)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = respond


class Bucket(ThreadingHTTPServer):
    """A server with an empty prefix at ``url``.

    Attributes:
        requests: the number of requests of each kind, without those for the objects that are not blocks.
        intercept: called before each request is served. An error that it returns becomes the response.
    """

    request_queue_size = 1_024
    scheme: str

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.prefix = uuid.uuid4().hex
        self.url = f"{self.scheme}://{BUCKET}/{self.prefix}"
        self.requests = Counter[str]()
        self.intercept: Callable[[Request], Error | None] = lambda request: None
        self._lock = threading.RLock()

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, args=(0.01,)).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def environment(self) -> dict[str, str]:
        """Return the variables that give a client this endpoint and dummy credentials, so that it looks for none."""
        endpoint = f"http://127.0.0.1:{self.server_port}"
        account = {"disable_oauth": True, "client_email": "", "private_key": "", "private_key_id": ""}
        variables = {
            "s3": {
                "AWS_ENDPOINT_URL": endpoint,
                "AWS_ACCESS_KEY_ID": "test",
                "AWS_SECRET_ACCESS_KEY": "test",
                "AWS_REGION": "us-east-1",
            },
            "gs": {
                "GOOGLE_BASE_URL": endpoint,
                "GOOGLE_SERVICE_ACCOUNT_KEY": json.dumps(account | {"gcs_base_url": endpoint}),
            },
            "az": {
                "AZURE_STORAGE_ENDPOINT": f"{endpoint}/{AZURE_ACCOUNT}",
                "AZURE_STORAGE_ACCOUNT_NAME": AZURE_ACCOUNT,
                "AZURE_STORAGE_ACCOUNT_KEY": AZURE_KEY,
            },
        }
        return variables[self.scheme] | {"NO_PROXY": "127.0.0.1"}

    def respond(self, request: Request) -> Response:
        if not request.name or _is_block(request.name):
            with self._lock:
                self.requests[request.kind] += 1
        error = self.intercept(request)
        return self.serve(request) if error is None else error.response()

    def serve(self, request: Request) -> Response:
        raise NotImplementedError

    def count_round_trips(self, kind: str, in_flight: int) -> list[None]:
        """Serve a kind of request only when so many are in flight. Return a list that grows with each such round."""
        rounds: list[None] = []
        barrier = threading.Barrier(in_flight, lambda: rounds.append(None), PATIENCE_S)

        def wait_for_others(request: Request) -> None:
            if request.kind == kind:
                barrier.wait()

        self.intercept = wait_for_others
        return rounds


class Emulated(Bucket):
    """A proxy in front of an emulator."""

    def __init__(self, scheme: str, endpoint: str) -> None:
        self.scheme = scheme
        self._address = urlsplit(endpoint).netloc
        super().__init__()

    def serve(self, request: Request) -> Response:
        with closing(http.client.HTTPConnection(self._address, timeout=PATIENCE_S)) as emulator:
            emulator.request(request.method, request.target, request.body or None, request.headers)
            response = emulator.getresponse()
            headers = {name.lower(): value for name, value in response.getheaders()}
            for name in "connection", "keep-alive", "transfer-encoding":
                headers.pop(name, None)
            return Response(response.status, headers, response.read())


class Stored(NamedTuple):
    content: bytes
    written_at: float
    generation: int


class StandIn(Bucket):
    """What the three providers have in common.

    Attributes:
        refuse: called with the name of each object that is to be deleted. An error that it returns keeps the object.
    """

    page_objects = 1_000
    missing = Error(404, "NoSuchKey")
    no_bucket = Error(404, "NoSuchBucket")
    denied = Error(403, "AccessDenied")
    throttled = Error(503, "SlowDown")
    changed = Error(412, "PreconditionFailed")

    def __init__(self) -> None:
        super().__init__()
        self.refuse: Callable[[str], Error | None] = lambda name: None
        self._objects: dict[str, Stored] = {}
        self._sorted_names: list[str] | None = None
        self._generations = itertools.count(1)

    def fill(self, names: Iterable[str], age_s: float = 0.0) -> None:
        """Create objects below the prefix without requests."""
        for name in names:
            self._store(f"{self.prefix}/{name}", b"content", time.time() - age_s)

    def blocks(self) -> set[str]:
        """Return the names of the blocks' objects, without the prefix."""
        with self._lock:
            return {name.removeprefix(f"{self.prefix}/") for name in self._objects if _is_block(name)}

    def serve(self, request: Request) -> Response:
        with self._lock:
            if request.kind == "LIST":
                return self._list(request.query)
            if request.method == "POST":
                return self._delete_batch(request)
            if request.method == "DELETE":
                error = self._delete(request.name)
                return Response(204) if error is None else error.response()
            if request.method == "PUT":
                return self._put(request)
            return self._get(request)

    def _store(self, name: str, content: bytes, written_at: float) -> Stored:
        with self._lock:
            stored = self._objects[name] = Stored(content, written_at, next(self._generations))
            self._sorted_names = None
        return stored

    def _describe(self, stored: Stored) -> dict[str, object]:
        modified = email.utils.formatdate(stored.written_at, usegmt=True)
        return {"etag": f'"{stored.generation}"', "last-modified": modified}

    def _get(self, request: Request) -> Response:
        stored = self._objects.get(request.name)
        if stored is None:
            return self.missing.response()
        span = re.fullmatch(r"bytes=(\d+)-(\d+)", request.headers.get("range", ""))
        if span is None:
            return Response(200, self._describe(stored), stored.content)
        first = int(span[1])
        part = stored.content[first : int(span[2]) + 1]
        if not part:
            return Error(416, "InvalidRange").response()
        content_range = f"bytes {first}-{first + len(part) - 1}/{len(stored.content)}"
        return Response(206, self._describe(stored) | {"content-range": content_range}, part)

    def _put(self, request: Request) -> Response:
        error = self._check_condition(request.headers, self._objects.get(request.name))
        if error is not None:
            return error.response()
        return Response(200, self._describe(self._store(request.name, request.body, time.time())))

    def _check_condition(self, headers: Mapping[str, str], stored: Stored | None) -> Error | None:
        etag = None if stored is None else self._describe(stored)["etag"]
        return None if headers.get("if-match", etag) == etag else self.changed

    def _delete(self, name: str) -> Error | None:
        error = self.refuse(name.removeprefix(f"{self.prefix}/"))
        if error is None and self._objects.pop(name, None) is None:
            return self.missing
        return error

    def _delete_batch(self, request: Request) -> Response:
        return Error(501, "NotImplemented").response()

    def _page(self, query: Mapping[str, str], after: str) -> tuple[list[str], list[str], str]:
        """Return the objects and folders of the page after a name, and its last name unless it is the last page."""
        if self._sorted_names is None:
            self._sorted_names = sorted(self._objects)
        prefix = query.get("prefix", "")
        start = max(bisect.bisect_left(self._sorted_names, prefix), bisect.bisect_right(self._sorted_names, after))
        end = bisect.bisect_left(self._sorted_names, prefix + "\x7f")
        entries: dict[str, None] = {}
        last = ""
        for name in filter(self._objects.__contains__, self._sorted_names[start:end]):
            folder, slash, _ = name.removeprefix(prefix).partition("/")
            entry = f"{prefix}{folder}/" if slash and "delimiter" in query else name
            if len(entries) == self.page_objects and entry not in entries:
                break
            entries[entry] = None
            last = name
        else:
            last = ""
        folders = [entry for entry in entries if entry.endswith("/")]
        return [entry for entry in entries if not entry.endswith("/")], folders, last

    def _list(self, query: Mapping[str, str]) -> Response:
        names, folders, last = self._page(query, query.get("continuation-token") or query.get("start-after", ""))
        parts = []
        for name in names:
            stored = self._objects[name]
            modified = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(stored.written_at))
            fields = f"<Key>{name}</Key><Size>{len(stored.content)}</Size><LastModified>{modified}</LastModified>"
            parts.append(f"<Contents>{fields}</Contents>")
        parts += (f"<CommonPrefixes><Prefix>{folder}</Prefix></CommonPrefixes>" for folder in folders)
        if last:
            parts.append(f"<NextContinuationToken>{last}</NextContinuationToken>")
        return Response(200, {}, f"<ListBucketResult>{''.join(parts)}</ListBucketResult>".encode())


class S3(StandIn):
    """Deleting a missing object succeeds. A batch has up to 1,000 keys, and reports their errors with status 200."""

    scheme = "s3"

    def _check_condition(self, headers: Mapping[str, str], stored: Stored | None) -> Error | None:
        if stored is None and "if-match" in headers:
            return self.missing
        return super()._check_condition(headers, stored)

    def _delete(self, name: str) -> Error | None:
        error = super()._delete(name)
        return None if error is self.missing else error

    def _delete_batch(self, request: Request) -> Response:
        names = re.findall("<Key>(.*?)</Key>", request.body.decode())
        if len(names) > 1_000:
            return Error(400, "MalformedXML").response()
        results = []
        for name in names:
            error = self._delete(name)
            if error is None:
                results.append(f"<Deleted><Key>{name}</Key></Deleted>")
            else:
                results.append(f"<Error><Key>{name}</Key><Code>{error.code}</Code><Message>No.</Message></Error>")
        return Response(200, {}, f"<DeleteResult>{''.join(results)}</DeleteResult>".encode())


class Google(StandIn):
    """The XML API, with status 404 for deleting a missing object, and conditions on an object's generation."""

    scheme = "gs"
    throttled = Error(429, "TooManyRequests")

    def _describe(self, stored: Stored) -> dict[str, object]:
        return super()._describe(stored) | {"x-goog-generation": stored.generation}

    def _check_condition(self, headers: Mapping[str, str], stored: Stored | None) -> Error | None:
        generation = str(0 if stored is None else stored.generation)
        return None if headers.get("x-goog-if-generation-match", generation) == generation else self.changed


class Azure(StandIn):
    """A batch has up to 256 requests, each with its own status, which is 404 for a missing blob."""

    scheme = "az"
    page_objects = 5_000
    missing = Error(404, "BlobNotFound", "The specified blob does not exist.")
    no_bucket = Error(404, "ContainerNotFound", "The specified container does not exist.")
    denied = Error(403, "AuthorizationPermissionMismatch")
    throttled = Error(503, "ServerBusy")
    changed = Error(412, "ConditionNotMet")

    def _delete_batch(self, request: Request) -> Response:
        names = re.findall(rf"DELETE \S*/{BUCKET}/(\S+) HTTP", request.body.decode())
        if len(names) > 256:
            return Error(400, "ExceedsMaxBatchRequestCount").response()
        parts = []
        for number, name in enumerate(names):
            error = self._delete(unquote(name))
            status = "202 Accepted" if error is None else f"{error.status} {error.message}"
            headers = f"Content-Type: application/http\r\nContent-ID: {number}\r\n"
            parts.append(f"--part\r\n{headers}\r\nHTTP/1.1 {status}\r\n\r\n")
        body = "".join(parts) + "--part--\r\n"
        return Response(202, {"content-type": "multipart/mixed; boundary=part"}, body.encode())

    def _list(self, query: Mapping[str, str]) -> Response:
        names, folders, last = self._page(query, query.get("marker") or query.get("startFrom", ""))
        parts = []
        for name in names:
            stored = self._objects[name]
            properties = (
                f"<Last-Modified>{self._describe(stored)['last-modified']}</Last-Modified>"
                f"<Content-Length>{len(stored.content)}</Content-Length><Content-Type>binary</Content-Type>"
            )
            parts.append(f"<Blob><Name>{name}</Name><Properties>{properties}</Properties></Blob>")
        parts += (f"<BlobPrefix><Name>{folder}</Name></BlobPrefix>" for folder in folders)
        content = f"<Blobs>{''.join(parts)}</Blobs><NextMarker>{last}</NextMarker>"
        return Response(200, {}, f"<EnumerationResults>{content}</EnumerationResults>".encode())


STAND_INS: dict[str, type[StandIn]] = {"s3": S3, "google": Google, "azure": Azure}


def _is_block(name: str) -> bool:
    return re.search("/[0-9a-f]{2}/[0-9a-f]{32,}$", name) is not None
