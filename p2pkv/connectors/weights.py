"""Identifies a model's weights by a fingerprint of the weight files. Identical weights have an identical fingerprint on
every host.

The model name is not sufficient: a Hugging Face Hub branch can move, and a directory can be overwritten. The
fingerprint samples every tensor, because a fine-tune may change only a few tensors, such as the norm layers. Sampling
needs no network access, and takes a fraction of a second on files that the engine has just read.

For safetensors files, the fingerprint detects any change to a small tensor, such as a norm or bias. Small means up to
16 KiB, or less in a model with more than 4,096 tensors. It also detects any retrained token embedding, and changes that
are spread over a large matrix, such as those from training. It can miss a few edited values in a large matrix.

For PyTorch checkpoints, the fingerprint detects all changes. For GGUF files, it detects changes that are spread over
the file.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import re
import struct
import zipfile
from collections.abc import Collection, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

WEIGHT_SUFFIXES: Final = (".safetensors", ".bin", ".pt", ".pth", ".gguf")
SAMPLED_BYTES: Final = 64 << 20
"""Target total number of bytes to sample when fingerprinting a model's weights. The total is divided evenly among the
tensors. A tensor that is smaller than the resulting per-tensor amount is read in full.
"""
SAMPLE_BYTES: Final = 4096
SHARE_BYTES_MIN: Final = 512
SHARE_BYTES_MAX: Final = 16 << 10
"""Maximum number of bytes sampled per tensor for the weights fingerprint. This covers an entire norm or bias tensor of
any current model.
"""
EMBEDDINGS: Final = re.compile(r"(emb|wte)[^.]*(\.[^.]*)?$")
"""Matches the names of token embedding tensors. The weights fingerprint samples every row of these tensors, because
training may change only a few rows.
"""
ROW_BYTES: Final = 64
TABLE_READ_BYTES: Final = 4 << 20
OPAQUE_FILE_PARTS: Final = 2048
"""The number of evenly spaced parts that are sampled from a weight file whose tensor locations are unknown."""
TENSOR_SAMPLES_MIN: Final = 256
"""The number of samples below which a file's header is not read, because it would exceed the samples' size."""
READERS: Final = 16
"""The number of weight files read concurrently, to hide the latency of network file systems."""
HEADER_BYTES_MAX: Final = 100 << 20  # the limit of the safetensors library


class TensorRange(NamedTuple):
    """A named byte range in a weight file."""

    name: str
    offset: int
    length: int
    rows: int = 0  # if nonzero, each row is sampled


def weights_fingerprint(files: Mapping[str, Path], unlisted: Collection[str] = ()) -> str:
    """Return a hash of bytes sampled from every tensor of some weight files, which are given by name.

    For safetensors, the result does not depend on how the tensors are split into files, except for the files named in
    ``unlisted``, which the model's index omits.
    """
    with ThreadPoolExecutor(min(READERS, len(files)), thread_name_prefix="p2pkv-weights") as readers:
        contents = list(readers.map(tensors_of, files.values(), files))
        share = share_bytes(sum(map(len, contents)))
        samples = readers.map(lambda file, tensors: list(_samples(file, tensors, share)), files.values(), contents)
        return "weights-" + _digest(
            (f"{name}/{tensor}" if name in unlisted else tensor, sample)
            for name, pairs in zip(files, samples, strict=True)
            for tensor, sample in pairs
        )


def share_bytes(tensor_count: int) -> int:
    """Return the number of bytes that the fingerprint samples from each of a model's tensors."""
    share = SAMPLED_BYTES // max(1, tensor_count)
    return max(SHARE_BYTES_MIN, min(share, SHARE_BYTES_MAX))


def tensors_digest(file: Path, name: str, share: int) -> str:
    """Return a hash of the bytes that the fingerprint samples from one file, given :func:`share_bytes`."""
    return _digest(_samples(file, tensors_of(file, name), share))


def sampled_digest(file: Path, name: str, samples: int) -> str:
    """Return a hash of about ``samples`` samples of any large file: one for each tensor if that suffices, or else
    evenly spaced ones.
    """
    ranges = [each._replace(rows=0) for each in tensors_of(file, name)] if samples >= TENSOR_SAMPLES_MIN else []
    if not ranges or sum(bool(each.length) for each in ranges) > samples:
        ranges = [each for each in ranges if not each.length] + _parts(name, file.stat().st_size, max(1, samples))
    return _digest(_samples(file, ranges, min(SHARE_BYTES_MAX, SAMPLE_BYTES * max(1, samples // len(ranges)))))


def _digest(samples: Iterable[tuple[str, bytes]]) -> str:
    digest = hashlib.blake2b(digest_size=16)
    for name, sample in sorted(samples):
        digest.update(f"{name!r}\0".encode() + sample)
    return digest.hexdigest()


def tensors_of(file: Path, file_name: str) -> list[TensorRange]:
    """Return the byte ranges of a weight file to sample for the weights fingerprint.

    Each range has a name, which is also hashed into the fingerprint. For safetensors, the name includes the tensor's
    dtype and shape. For other formats, the name includes a size and, where available, a checksum.
    ``file_name`` is the name under which the engine finds the file, which may be a link.
    """
    size = file.stat().st_size
    if file_name.endswith(".safetensors"):
        with file.open("rb") as stream:
            length = struct.unpack("<Q", stream.read(8).ljust(8, b"\0"))[0]
            try:
                header = json.loads(stream.read(length) if length <= HEADER_BYTES_MAX else b"")
                return [
                    TensorRange(f"{name}:{entry['dtype']}{shape}", 8 + length + start, end - start, rows)
                    for name, entry in header.items()
                    if name != "__metadata__"
                    for (start, end), shape in [(entry["data_offsets"], entry["shape"])]
                    for rows in [shape[0] if len(shape) == 2 and EMBEDDINGS.search(name) else 0]
                ]
            except (ValueError, TypeError, KeyError, AttributeError, RecursionError):
                pass  # not a valid safetensors file
    named: list[TensorRange] = []
    # PyTorch's format is an archive, whose directory has a checksum of each tensor.
    with contextlib.suppress(zipfile.BadZipFile, NotImplementedError), zipfile.ZipFile(file) as archive:
        named = [TensorRange(f"{file_name}/{e.filename}:{e.file_size}:{e.CRC:08x}", 0, 0) for e in archive.infolist()]
    return named + _parts(file_name, size, OPAQUE_FILE_PARTS)


def _parts(name: str, size: int, count: int) -> list[TensorRange]:
    step = max(-(-size // count), SAMPLE_BYTES)
    return [TensorRange(f"{name}:{size}@{at}", at, min(step, size - at)) for at in range(0, size, step)]


def _samples(file: Path, tensors: Iterable[TensorRange], share: int) -> Iterator[tuple[str, bytes]]:
    """Yield the name of each tensor and a hash of bytes sampled from the tensor. About ``share`` bytes are sampled at
    evenly spaced offsets. For an embedding table, a part of every row is sampled.
    """
    sample_count = max(1, share // SAMPLE_BYTES)
    with file.open("rb", buffering=0) as stream:
        fd = stream.fileno()
        for name, offset, length, rows in tensors:
            if length <= share:
                sample = os.pread(fd, length, offset)
            elif rows:
                sample = _row_samples(fd, TensorRange(name, offset, length, rows), share)
            else:
                part = share // sample_count
                last = length - part
                starts = (
                    [last * i // (sample_count - 1) for i in range(sample_count)] if sample_count > 1 else [last // 2]
                )
                sample = b"".join(os.pread(fd, part, offset + start_at) for start_at in starts)
            yield name, hashlib.blake2b(sample, digest_size=16).digest()


def _row_samples(fd: int, table: TensorRange, share: int) -> bytes:
    """Return the middle of each row. A mapping would kill the engine with SIGBUS if the file were truncated."""
    row_bytes, remainder = divmod(table.length, table.rows)
    if remainder:
        raise ValueError(f"the size of the tensor {table.name} does not match its shape")
    part = max(ROW_BYTES, share // table.rows)
    begin = max(0, row_bytes - part) // 2
    rows_per_read = max(1, TABLE_READ_BYTES // row_bytes)
    samples = []
    for first in range(0, table.rows, rows_per_read):
        count = min(rows_per_read, table.rows - first)
        read = os.pread(fd, count * row_bytes, table.offset + first * row_bytes)
        rows = np.frombuffer(read, np.uint8).reshape(count, row_bytes)
        samples.append(rows[:, begin : begin + part].tobytes())
    return b"".join(samples)
