"""Hashes samples of large files, to tell a ``chmod`` from new content without delaying the engine's start.

Samples only detect changes. They never identify weights.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import zipfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from p2pkv.connectors.identity.weights import ByteRange, tensors_of

SAMPLED_BYTES: Final = 64 << 20
"""Target total number of bytes to sample from a model's weights. The total is divided evenly among the tensors."""
SAMPLE_BYTES: Final = 4096
SHARE_BYTES_MIN: Final = 512
SHARE_BYTES_MAX: Final = 16 << 10
"""Maximum number of bytes sampled per tensor. This covers an entire norm or bias tensor of any current model."""
OPAQUE_FILE_PARTS: Final = 2048
"""The number of evenly spaced parts that are sampled from a weight file whose tensor locations are unknown."""
TENSOR_SAMPLES_MIN: Final = 256
"""The number of samples below which a file's header is not read, because it would exceed the samples' size."""
READERS: Final = 16
"""The number of files that are sampled concurrently, to hide the latency of network file systems."""


def share_bytes(tensor_count: int) -> int:
    """Return the number of bytes to sample from each of a model's tensors."""
    share = SAMPLED_BYTES // max(1, tensor_count)
    return max(SHARE_BYTES_MIN, min(share, SHARE_BYTES_MAX))


def tensors_digest(file: Path, name: str, share: int) -> str:
    """Return a hash of samples of every tensor in one file, given :func:`share_bytes`."""
    return _digest(_samples(file, sampled_ranges(file, name), share))


def sampled_digest(file: Path, name: str, samples: int) -> str:
    """Return a hash of about ``samples`` samples of any large file: one for each tensor if that suffices, or else
    evenly spaced ones.
    """
    ranges = sampled_ranges(file, name) if samples >= TENSOR_SAMPLES_MIN else []
    if not ranges or sum(bool(each.length) for each in ranges) > samples:
        ranges = [each for each in ranges if not each.length] + _parts(name, file.stat().st_size, max(1, samples))
    return _digest(_samples(file, ranges, min(SHARE_BYTES_MAX, SAMPLE_BYTES * max(1, samples // len(ranges)))))


def _digest(samples: Iterable[tuple[str, bytes]]) -> str:
    digest = hashlib.blake2b(digest_size=16)
    for name, sample in sorted(samples):
        digest.update(f"{name!r}\0".encode() + sample)
    return digest.hexdigest()


def sampled_ranges(file: Path, file_name: str) -> list[ByteRange]:
    """Return the byte ranges of a file to sample. ``file_name`` is the name under which the engine finds it."""
    tensors = tensors_of(file, file_name)
    if tensors:
        return tensors
    named: list[ByteRange] = []
    # PyTorch's format is an archive, whose directory has a checksum of each tensor.
    with contextlib.suppress(zipfile.BadZipFile, NotImplementedError), zipfile.ZipFile(file) as archive:
        named = [ByteRange(f"{file_name}/{e.filename}:{e.file_size}:{e.CRC:08x}", 0, 0) for e in archive.infolist()]
    return named + _parts(file_name, file.stat().st_size, OPAQUE_FILE_PARTS)


def _parts(name: str, size: int, count: int) -> list[ByteRange]:
    step = max(-(-size // count), SAMPLE_BYTES)
    return [ByteRange(f"{name}:{size}@{at}", at, min(step, size - at)) for at in range(0, size, step)]


def _samples(file: Path, tensors: Iterable[ByteRange], share: int) -> Iterator[tuple[str, bytes]]:
    """Yield the name of each tensor and a hash of bytes sampled from the tensor. About ``share`` bytes are sampled at
    evenly spaced offsets.
    """
    sample_count = max(1, share // SAMPLE_BYTES)
    with file.open("rb", buffering=0) as stream:
        fd = stream.fileno()
        for name, offset, length in tensors:
            if length <= share:
                sample = os.pread(fd, length, offset)
            else:
                part = share // sample_count
                last = length - part
                starts = (
                    [last * i // (sample_count - 1) for i in range(sample_count)] if sample_count > 1 else [last // 2]
                )
                sample = b"".join(os.pread(fd, part, offset + start_at) for start_at in starts)
            yield name, hashlib.blake2b(sample, digest_size=16).digest()
