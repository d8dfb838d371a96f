"""Identifies a model's weights by a hash of all their bytes. Equal weights have an equal fingerprint on every host.

The model name is not sufficient: a Hugging Face Hub branch can move, and a directory can be overwritten. Nor is the
digest after which the Hub cache names a file. It stays the same when a program edits the file through its link, and it
depends on how the tensors are split into files.
"""

from __future__ import annotations

import hashlib
import json
import os
import queue
import struct
import threading
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import Future
from pathlib import Path
from typing import Final, NamedTuple

WEIGHT_SUFFIXES: Final = (".safetensors", ".bin", ".pt", ".pth", ".gguf")
HEADER_BYTES_MAX: Final = 100 << 20  # the limit of the safetensors library
HASHERS_MAX: Final = 4
"""Maximum number of files that are hashed at once. Each takes a CPU core, while the engine serves."""
CHUNK_BYTES: Final = 16 << 20
"""The size of one read. Each read and each hash update may have to wait 5 ms for the interpreter lock."""
WHOLE_FILE: Final = ""
"""The key of a file's only digest, if it is not hashed by tensor."""

Digests = dict[str, str]
Lookup = Callable[[Path, str, Callable[[], Digests]], Digests]
"""Returns the digests of a file, given the name of the way to hash it, and the function that does so."""


class ByteRange(NamedTuple):
    """A named byte range in a file."""

    name: str
    offset: int
    length: int


def _always_compute(file: Path, variant: str, compute: Callable[[], Digests]) -> Digests:
    return compute()


def weights_fingerprint(
    files: Mapping[str, Path], unlisted: Collection[str] = (), lookup: Lookup = _always_compute
) -> str:
    """Return a hash of some weight files, which are given by name.

    For safetensors, the result does not depend on how the tensors are split into files, except for the files named in
    ``unlisted``, which the model's index omits.
    """
    by_file = _hash_files(files, "tensors", _tensor_digests, lookup)
    occurrences = Counter(tensor for digests in by_file.values() for tensor in digests)
    entries = []
    for name, digests in by_file.items():
        for tensor, digest in digests.items():
            # If several files have one tensor, their names decide which is loaded.
            name_counts = name in unlisted or tensor == WHOLE_FILE or occurrences[tensor] > 1
            entries.append(json.dumps([name if name_counts else "", tensor, digest]))
    return "weights-" + hashlib.sha256("".join(sorted(entries)).encode()).hexdigest()[:32]


def file_digests(files: Mapping[str, Path], lookup: Lookup) -> dict[str, str]:
    """Return a hash of all bytes of each of some large files, by name."""
    by_file = _hash_files(files, "file", lambda file, _: _range_digests(file, []), lookup)
    return {name: digests[WHOLE_FILE] for name, digests in by_file.items()}


def tensors_of(file: Path, file_name: str) -> list[ByteRange]:
    """Return the tensors of a valid safetensors file, or else nothing. Their names include the dtype and shape.

    ``file_name`` is the name under which the engine finds the file, which may be a link.
    """
    if not file_name.endswith(".safetensors"):
        return []
    with file.open("rb") as stream:
        header_bytes = struct.unpack("<Q", stream.read(8).ljust(8, b"\0"))[0]
        header = stream.read(header_bytes) if header_bytes <= HEADER_BYTES_MAX else b""
        data_offset = 8 + header_bytes
        data_bytes = os.fstat(stream.fileno()).st_size - data_offset
    tensors = []
    try:
        for name, entry in json.loads(header).items():
            if name == "__metadata__":
                continue
            start, end = map(int, entry["data_offsets"])
            if not 0 <= start <= end <= data_bytes:
                return []
            tensors.append(ByteRange(f"{name}:{entry['dtype']}{entry['shape']}", data_offset + start, end - start))
    except (ValueError, TypeError, KeyError, AttributeError, OverflowError, RecursionError):
        return []
    covers_file = sum(tensor.length for tensor in tensors) == data_bytes
    return tensors if covers_file else []


def _tensor_digests(file: Path, name: str) -> Digests:
    return _range_digests(file, tensors_of(file, name))


def _range_digests(file: Path, ranges: list[ByteRange]) -> Digests:
    """Hash each range, or the whole file if there are none. A mapping would risk SIGBUS if the file were truncated."""
    digests = {}
    with file.open("rb", buffering=0) as stream:
        size = os.fstat(stream.fileno()).st_size
        chunk = memoryview(bytearray(min(size, CHUNK_BYTES)))
        for name, offset, length in sorted(ranges, key=lambda each: each.offset) or [ByteRange(WHOLE_FILE, 0, size)]:
            digest = hashlib.sha256()
            position = offset
            end = offset + length
            while position < end:
                count = os.preadv(stream.fileno(), [chunk[: end - position]], position)
                if not count:
                    raise ValueError(f"{file} was truncated while it was read")
                digest.update(chunk[:count])
                position += count
            digests[name] = digest.hexdigest()[:32]
    return digests


def _hash_files(
    files: Mapping[str, Path], method: str, hash_file: Callable[[Path, str], Digests], lookup: Lookup
) -> dict[str, Digests]:
    """Hash files concurrently. A ``ThreadPoolExecutor`` would keep the engine from exiting until it has finished."""
    results: dict[str, Future[Digests]] = {name: Future() for name in sorted(files)}
    waiting: queue.SimpleQueue[str] = queue.SimpleQueue()
    for name in results:
        waiting.put(name)

    def hash_one(name: str) -> Digests:
        variant = method + Path(name).suffix
        return lookup(files[name], variant, lambda: hash_file(files[name], name))

    def run() -> None:
        while True:
            try:
                name = waiting.get_nowait()
            except queue.Empty:
                return
            if results[name].set_running_or_notify_cancel():
                try:
                    results[name].set_result(hash_one(name))
                except BaseException as error:  # raised again in the caller
                    results[name].set_exception(error)

    half_of_cores = max(1, len(os.sched_getaffinity(0)) // 2)
    for _ in range(min(HASHERS_MAX, half_of_cores, len(files))):
        threading.Thread(target=run, name="p2pkv-weights", daemon=True).start()
    try:
        return {name: result.result() for name, result in results.items()}
    finally:
        for result in results.values():
            result.cancel()
