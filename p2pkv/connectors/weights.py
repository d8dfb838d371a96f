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

import hashlib
import json
import mmap
import os
import re
import struct
import zipfile
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np

from p2pkv.errors import ConfigError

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
OPAQUE_FILE_PARTS: Final = 2048
"""The number of evenly spaced parts that are sampled from a weight file whose tensor locations are unknown."""
READERS: Final = 16
"""The number of weight files read concurrently, to hide the latency of network file systems."""
HEADER_BYTES_MAX: Final = 100 << 20  # the limit of the safetensors library

REMOTE_LOAD_FORMATS: Final = ("ipc_cache", "model_share", "modelexpress")
"""Load formats that take the weights from another process, without comparing their values with the model's files."""

COMMIT: Final = re.compile(r"[0-9a-f]{40}")
HUB_SNAPSHOT: Final = re.compile(r"/models--([^/]+)/snapshots/[^/]+/?$")


class TensorRange(NamedTuple):
    """A named byte range in a weight file."""

    name: str
    offset: int
    length: int
    rows: int = 0  # if nonzero, each row is sampled


def model_identity(vllm_config: Any, *, need_revision: bool = True) -> tuple[str, str]:
    """Return the name of a vLLM engine's model, and a fingerprint or commit hash that identifies its weights.

    A Hugging Face Hub model is named after its repository, even if vLLM was given the path of a local snapshot. Any
    other model is named after the last component of its path.

    Raises:
        ConfigError: the weights cannot be identified.
    """
    return weights_identity(vllm_config.model_config, vllm_config.load_config, need_revision=need_revision)


def weights_identity(model_config: Any, load_config: Any, *, need_revision: bool = True) -> tuple[str, str]:
    """Return the name of a target or draft model, and a fingerprint or commit hash that identifies its weights. See
    :func:`model_identity`.
    """
    name = str(model_config.model or "")
    if not name:
        raise ConfigError("cannot share KV blocks: the model's name is unknown")
    path = Path(name)
    if path.exists():
        hub = HUB_SNAPSHOT.search(str(path.absolute())) or HUB_SNAPSHOT.search(str(path.resolve()))
        model_name = hub[1].replace("--", "/") if hub else path.resolve().name
    else:
        model_name = name
    if not need_revision:
        return model_name, ""
    if (source := str(getattr(load_config, "load_format", "auto"))) in ("dummy", *REMOTE_LOAD_FORMATS):
        raise ConfigError(
            f"cannot identify the weights: with load_format={source} they do not come from the model's files",
            hint='Set "revision" in the connector\'s options if all replicas are known to have the same weights.',
        )
    if path.exists():
        return model_name, weights_fingerprint(path)
    revision = str(getattr(model_config, "revision", None) or "main")
    snapshot = hub_snapshot(name, revision, getattr(load_config, "download_dir", None))
    loaded = getattr(getattr(model_config, "hf_config", None), "_commit_hash", None)
    if snapshot is not None and loaded not in (None, snapshot.name):
        raise ConfigError(
            f"model {name!r} moved from commit {loaded} to {snapshot.name} while this engine started",
            hint="Restart vLLM, preferably with --revision set to a commit.",
        )
    if snapshot is not None and any(_weight_files(snapshot)):
        return model_name, weights_fingerprint(snapshot)
    if COMMIT.fullmatch(revision):
        return model_name, revision
    raise ConfigError(
        f"cannot identify the weights of {name!r}: {revision!r} is not a commit, and is not in the local Hub cache",
        hint='Start vLLM with --revision set to a 40-digit commit, or set "revision" in the connector\'s options.',
    )


def hub_snapshot(name: str, revision: str, cache: str | None) -> Path | None:
    """Return the directory of a Hub model in the local cache, or None if it is not cached."""
    from huggingface_hub import snapshot_download
    from huggingface_hub.errors import HFValidationError, LocalEntryNotFoundError

    if os.environ.get("VLLM_USE_MODELSCOPE", "").lower() in ("1", "true"):
        return None  # ModelScope has its own cache
    try:
        return Path(snapshot_download(name, revision=revision, cache_dir=cache, local_files_only=True))
    except (HFValidationError, LocalEntryNotFoundError, OSError):
        return None


def weights_fingerprint(path: Path) -> str:
    """Return a fingerprint of the weights in a model directory or single weight file. The
    fingerprint is a hash of the configuration file and of bytes sampled from every tensor.

    For safetensors, the result does not depend on how the tensors are split into files.

    Raises:
        ConfigError: the path contains no weight files.
    """
    files = list(_weight_files(path))
    if not files:
        raise ConfigError(
            f"cannot identify the model: there are no weights in {path}",
            hint='Set "revision" in the connector\'s options to identify the weights.',
            suffixes=WEIGHT_SUFFIXES,
        )
    with ThreadPoolExecutor(min(READERS, len(files)), thread_name_prefix="p2pkv-weights") as readers:
        contents = list(readers.map(tensors_of, files))
        share = SAMPLED_BYTES // max(1, sum(map(len, contents)))
        share = max(SHARE_BYTES_MIN, min(share, SHARE_BYTES_MAX))
        samples = readers.map(lambda file, tensors: list(_samples(file, tensors, share)), files, contents)
        digest = hashlib.blake2b(digest_size=16)
        for name, sample in sorted(pair for pairs in samples for pair in pairs):
            digest.update(f"{name}\0{len(sample)}\0".encode() + sample)
    for name in ("config.json", "adapter_config.json"):
        config = (path if path.is_dir() else path.parent) / name
        if config.is_file():
            digest.update(config.read_bytes())
    return "weights-" + digest.hexdigest()


def _weight_files(path: Path) -> Iterator[Path]:
    """Yield the weight files that vLLM may have read. If a directory has safetensors files, vLLM reads only those."""
    if not path.is_dir():
        yield path
        return
    found = sorted(f for f in path.iterdir() if f.suffix in WEIGHT_SUFFIXES and f.is_file())
    yield from [f for f in found if f.suffix == ".safetensors"] or found


def tensors_of(file: Path) -> list[TensorRange]:
    """Return the byte ranges of a weight file to sample for the weights fingerprint.

    Each range has a name, which is also hashed into the fingerprint. For safetensors, the name includes the tensor's
    dtype and shape. For other formats, the name includes a size and, where available, a checksum.
    """
    size = file.stat().st_size
    if file.suffix == ".safetensors":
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
            except (ValueError, TypeError, KeyError, AttributeError):
                pass  # not a valid safetensors file
    named: list[TensorRange] = []
    if zipfile.is_zipfile(file):  # PyTorch's format: its directory has a checksum of each tensor
        with zipfile.ZipFile(file) as archive:
            named = [
                TensorRange(f"{file.name}/{e.filename}:{e.file_size}:{e.CRC:08x}", 0, 0) for e in archive.infolist()
            ]
    step = max(size // OPAQUE_FILE_PARTS, SAMPLE_BYTES)
    return named + [TensorRange(f"{file.name}:{size}@{at}", at, min(step, size - at)) for at in range(0, size, step)]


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
                data = mmap.mmap(fd, 0, access=mmap.ACCESS_READ)
                table = np.frombuffer(data, np.uint8, length, offset).reshape(rows, -1)
                part = max(ROW_BYTES, share // rows)
                begin = max(0, table.shape[1] - part) // 2
                sample = table[:, begin : begin + part].tobytes()
            else:
                part = share // sample_count
                last = length - part
                starts = (
                    [last * i // (sample_count - 1) for i in range(sample_count)] if sample_count > 1 else [last // 2]
                )
                sample = b"".join(os.pread(fd, part, offset + start_at) for start_at in starts)
            yield name, hashlib.blake2b(sample, digest_size=16).digest()
