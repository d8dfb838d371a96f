"""The shared-storage backend for object stores: S3 and compatible services, Google Cloud Storage, and Azure.

Credentials, region and endpoint come from the providers' standard environment variables (``AWS_ACCESS_KEY_ID``,
``AWS_ENDPOINT_URL``, ...). An object's age counts from its last write, so objects in use are periodically rewritten.
"""

from __future__ import annotations

import contextlib
import logging
import mmap
import os
import re
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from datetime import timedelta
from functools import cached_property, partial
from itertools import islice, pairwise
from typing import TYPE_CHECKING, Final, cast

from obstore.exceptions import BaseError, InvalidPathError, PreconditionError, UnknownConfigurationKeyError
from obstore.store import AzureStore, S3Store, from_url

from p2pkv import memfd
from p2pkv.errors import ConfigError
from p2pkv.store.shared.destination import Destination, ReadBuffer, scatter
from p2pkv.store.shared.fan_out import FanOut
from p2pkv.store.shared.kept_objects import probe_deletion
from p2pkv.store.shared.objects import FORMAT, NotDeleted, ObjectInfo, WrongLength

if TYPE_CHECKING:
    from obstore import GetResult, UpdateVersion
    from obstore.store import ObjectStore

log = logging.getLogger(__name__)

RANGE_BYTES: Final = 4 << 20
"""Size in bytes of each range request when an object is read in parallel.

Reads are parallel because a single connection to an object store is much slower than the network link.
"""
RANGE_THREADS: Final = 160
"""Number of threads for the ranges after each object's first. They suffice for the largest read window."""
TIMEOUT_S: Final = 10.0
RETRIES: Final = 3
LIST_CHUNK: Final = 1_000
LIST_THREADS: Final = 16
PARALLEL_FROM: Final = 5_000
"""Minimum number of objects in a namespace for which the objects are listed in parallel. The work is split by the first
byte of the block hash into 256 name prefixes.

Listing objects sequentially is slow because each list request returns at most 1,000 objects.
"""
LARGE_BYTES: Final = 64 << 20
"""Size above which objects are rewritten one at a time, because each is held in memory."""
FAN_OUT_MAX: Final = 128
"""Number of lookups and deletions in flight. Without a batch call, 1,000 objects then take eight round trips."""
BATCH_OBJECTS: Final[dict[type, int]] = {S3Store: 1_000, AzureStore: 256}
"""Number of objects that one request can delete. The library has no batch call for Google Cloud Storage."""
_ENDPOINT_VARIABLES: Final = (
    "AWS_ENDPOINT_URL",
    "AWS_ENDPOINT",
    "AWS_ENDPOINT_URL_S3",
    "AZURE_STORAGE_ENDPOINT",
    "AZURE_ENDPOINT",
    "GOOGLE_BASE_URL",
)
_THROTTLED: Final = re.compile(r"code: (429|500|503)\b")  # of a response, or of one object in Azure's batch
_NO_SUCH_BUCKET: Final = re.compile("NoSuchBucket|container does not exist")
_NO_SUCH_RANGE: Final = "416 Range Not Satisfiable"
_REFUSED: Final = re.compile("400 Bad Request|403 Forbidden|501 Not Implemented")
_UNSUPPORTED: Final = re.compile("Not ?Implemented")  # status 400 alone may be a timeout or an expired token
_CAUSE: Final = re.compile(r'InvalidCertificate\(\s*(?P<certificate>\w+)|\bOs \{[^}]*message: "(?P<system>[^"]+)"')


class ObjectStoreBackend:
    """The :class:`~p2pkv.store.shared.objects.StorageBackend` implementation for S3, Google Cloud Storage and Azure."""

    renew_s = 6 * 3_600.0
    is_parallel = True
    has_cheap_lookups = False

    def __init__(self, url: str) -> None:
        self._spare_buffers: list[memoryview] = []  # at most one for each upload that has run concurrently
        self._large_rewrite = threading.Lock()
        self._has_conditional_writes = True
        self._ranges = ThreadPoolExecutor(RANGE_THREADS, thread_name_prefix="p2pkv-range")
        self._fan_out = FanOut(FAN_OUT_MAX)
        endpoints = [os.environ.get(name, "") for name in _ENDPOINT_VARIABLES]
        is_plain_http = any(endpoint.startswith("http://") for endpoint in endpoints)
        self._open: Callable[..., ObjectStore] = partial(
            from_url,
            url,
            client_options={
                "allow_http": is_plain_http,
                "timeout": timedelta(seconds=TIMEOUT_S),
            },
            retry_config={"max_retries": RETRIES, "retry_timeout": timedelta(seconds=TIMEOUT_S)},
        )
        try:
            self._store = self._open()
            may_skip_signing = _may_skip_signing(self._store, is_plain_http)
            self._uploads = self._open(unsigned_payload=True) if may_skip_signing else self._store
        except (BaseError, ValueError) as error:
            hint = "Use a path, s3://bucket/prefix, gs://bucket/prefix, az://container/prefix or redis://host:6379."
            raise ConfigError(
                "shared.url is not a valid storage URL", reason=_describe_error(error), hint=hint
            ) from error

    def read(self, name: str, head: memoryview, body: ReadBuffer) -> float | None:
        size = len(head) + len(body)
        first, *others = pairwise([0, *range(len(head) + RANGE_BYTES, size, RANGE_BYTES), size])

        def read_range(span: tuple[int, int]) -> bool:
            return _fill(
                self._store.get(name, options={"range": span}), body[span[0] - len(head) : span[1] - len(head)]
            )

        with _as_os_errors(), contextlib.suppress(FileNotFoundError):
            try:
                found = self._store.get(name, options={"range": first} if others else None)
            except BaseError as error:
                if _NO_SUCH_RANGE in str(error):  # the object is empty
                    raise WrongLength(name) from error
                raise
            if found.meta["size"] != size:
                raise WrongLength(name, found.meta["size"])
            if isinstance(body, Destination):
                body.on_response()
            reads = [self._ranges.submit(read_range, span) for span in others]
            try:
                whole = _fill(found, head, body[:RANGE_BYTES])
            finally:
                wait(reads)  # they write into the caller's memory
            if whole and all(each.result() for each in reads):
                return found.meta["last_modified"].timestamp()
        return None

    def write(self, name: str, head: bytes, body: memoryview, still_good: Callable[[], bool]) -> bool:
        copy = self._take_buffer(len(body))
        scatter(body, copy)  # during an upload the slot may become another block's
        if not still_good():
            return False
        self._upload(name, head, copy)
        self._spare_buffers.append(copy)  # not after an error, because the library may still be sending it
        if still_good():
            return True
        self.delete([name])  # a delete during the upload found no object to remove
        return False

    def _take_buffer(self, length: int) -> memoryview:
        """Return memory for the copy of a block. The faults of new pages take several times as long as the copy."""
        with contextlib.suppress(IndexError):
            spare = self._spare_buffers.pop()
            if len(spare) == length:
                return spare
        return memoryview(memfd.map_blocks(-1, max(1, length), flags=mmap.MAP_PRIVATE))[:length]

    def _upload(self, name: str, head: bytes, body: memoryview) -> None:
        def put(client: ObjectStore) -> None:
            # A single request, so that no incomplete multipart upload is left behind.
            client.put(name, iter([head, cast(bytes, body)]), use_multipart=False)

        client = self._uploads
        with _as_os_errors():
            try:
                put(client)
            except (BaseError, OSError) as error:
                if client is self._store or not _REFUSED.search(str(error)):
                    raise
                put(self._store)  # a bucket's policy may require signed bodies
                if self._uploads is client:
                    self._uploads = self._store
                    log.info("the shared storage refused an unsigned upload; signing uploads, which takes more CPU")

    def exists(self, name: str) -> bool:
        with _as_os_errors():
            try:
                self._store.head(name)
            except FileNotFoundError:
                return False
            return True

    def existing(self, names: Sequence[str]) -> list[str]:
        return self._fan_out.select(self.exists, names, _is_throttled)

    def rewrite(self, name: str, size: int, may_write: Callable[[memoryview], bool]) -> None:
        turn = self._large_rewrite if size > LARGE_BYTES else contextlib.nullcontext()
        with turn, _as_os_errors(), contextlib.suppress(FileNotFoundError, PreconditionError):
            self._rewrite_if_old(name, size, may_write)

    def _rewrite_if_old(self, name: str, size: int, may_write: Callable[[memoryview], bool]) -> None:
        meta = self._store.head(name)
        age_s = abs(time.time() - meta["last_modified"].timestamp())  # a wrong clock only renews more often
        if age_s <= self.renew_s or meta["size"] != size:
            return
        content = memoryview(self._store.get(name).bytes())
        # A store without conditional writes would restore a deleted object, so look again as late as possible.
        if not may_write(content) or not self.exists(name):
            return
        version: UpdateVersion = {"e_tag": meta["e_tag"]}
        if meta["version"] is not None:  # the library rejects None
            version["version"] = meta["version"]
        self._replace(name, content, version)

    def _replace(self, name: str, content: memoryview, version: UpdateVersion) -> None:
        """Write an object, on the condition that it still has this version if the store supports that."""
        if self._has_conditional_writes and version["e_tag"]:
            try:
                self._store.put(name, cast(bytes, content), mode=version, use_multipart=False)
                return
            except (BaseError, NotImplementedError) as error:
                if isinstance(error, BaseError) and not _UNSUPPORTED.search(str(error)):
                    raise
        self._upload(name, b"", content)
        self._has_conditional_writes = False

    def delete(self, names: Sequence[str]) -> None:
        unconfirmed = self._delete_in_batches(names)
        errors = self._fan_out.run(self._delete_object, unconfirmed, _is_throttled)
        if errors:
            raise NotDeleted(errors)

    def probe_deletion(self, name: str) -> str:
        with _as_os_errors():
            return probe_deletion(self._without_batches, name)

    def _delete_in_batches(self, names: Sequence[str]) -> Sequence[str]:
        """Delete objects with the provider's batch call, and return those that this has not provably deleted.

        The library reports only a batch's first error, so even a missing object can hide another object's failure.
        Some S3-compatible stores have no batch call.
        """
        size = BATCH_OBJECTS.get(type(self._store))
        if size is None or len(names) == 1:
            return names

        def delete_batch(start: int) -> None:
            with _as_os_errors():
                self._store.delete(names[start : start + size])

        failed_starts = self._fan_out.run(delete_batch, range(0, len(names), size))
        return [name for start in failed_starts for name in names[start : start + size]]

    def _delete_object(self, name: str) -> None:
        with _as_os_errors():
            try:
                self._without_batches.delete([name])
            except FileNotFoundError as error:
                if _NO_SUCH_BUCKET.search(str(error)):
                    raise

    @cached_property
    def _without_batches(self) -> ObjectStore:
        """The client for deleting one object. S3's would otherwise send a batch of one."""
        with contextlib.suppress(UnknownConfigurationKeyError):  # an older obstore
            if isinstance(self._store, S3Store):
                return self._open(disable_bulk_delete=True)
        return self._store

    def entries(self) -> Iterator[ObjectInfo]:
        last = ""
        with _as_os_errors():
            try:
                for entry in self._list():
                    last = entry.name
                    yield entry
            except InvalidPathError:
                # The library rejects a whole page for one name such as "prefix//x". Go on among the names that p2pkv
                # writes; "v1/0" sorts after "v1//" and "v1/.".
                yield from self._list(FORMAT, max(last, f"{FORMAT}/0"))

    def names(self, namespace_folder: str) -> Iterator[str]:
        def names_in(folder: str) -> list[str]:
            return [each["path"] for chunk in self._store.list(folder, chunk_size=LIST_CHUNK) for each in chunk]

        with _as_os_errors():
            first = [entry.name for entry in islice(self._list(namespace_folder), PARALLEL_FROM)]
            if len(first) < PARALLEL_FROM:
                yield from first
                return
            with ThreadPoolExecutor(LIST_THREADS, thread_name_prefix="p2pkv-list") as threads:
                for names in threads.map(names_in, [f"{namespace_folder}/{byte:02x}" for byte in range(256)]):
                    yield from names

    def find(self, leaf: str) -> Iterator[str]:
        with _as_os_errors():
            try:
                folders = self._store.list_with_delimiter(FORMAT)["common_prefixes"]
            except InvalidPathError:  # see entries()
                yield from (entry.name for entry in self.entries() if entry.name.endswith(f"/{leaf}"))
            else:
                yield from (f"{folder}/{leaf}" for folder in folders)

    def _list(self, prefix: str | None = None, after: str | None = None) -> Iterator[ObjectInfo]:
        for chunk in self._store.list(prefix, offset=after, chunk_size=LIST_CHUNK):
            for each in chunk:
                yield ObjectInfo(each["path"], each["size"], each["last_modified"].timestamp())

    def close(self) -> None:
        self._ranges.shutdown(wait=False)
        self._fan_out.close()


def _is_throttled(error: OSError) -> bool:
    """Return whether the provider asks its clients to repeat a request more slowly."""
    return _THROTTLED.search(str(error)) is not None


def _may_skip_signing(store: ObjectStore, is_plain_http: bool) -> bool:
    """Return whether an upload's signature may leave out its body, which saves a pass of SHA-256.

    Without TLS, anyone who sees such a request could repeat it with another body. A block's checksum has no key, so
    readers would accept that body.
    """
    return isinstance(store, S3Store) and not is_plain_http and "AWS_UNSIGNED_PAYLOAD" not in os.environ


def _fill(found: GetResult, *buffers: ReadBuffer) -> bool:
    """Receive a response body, and copy it into the buffers. Return False if its length differs from theirs."""
    content = memoryview(found.bytes())  # unlike this call, the library's stream() copies under the GIL
    if len(content) != sum(map(len, buffers)):
        return False
    scatter(content, *buffers)
    return True


@contextmanager
def _as_os_errors() -> Iterator[None]:
    try:
        yield
    except (BaseError, OSError) as error:
        raise OSError(_describe_error(error)) from error


def _describe_error(error: Exception) -> str:
    """Return the message of an error from the ``obstore`` library, without the debug details. For a connection failure,
    append the underlying cause.
    """
    message, _, details = str(error).partition("\n\n")
    if (cause := _CAUSE.search(details)) is None:
        return message
    if cause["certificate"] == "UnknownIssuer":
        return f"{message}: the server's certificate is from an unknown authority; set SSL_CERT_FILE to the CA's file"
    return f"{message}: {cause['system'] or 'invalid certificate, ' + cause['certificate']}"
