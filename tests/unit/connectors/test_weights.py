"""Tests of the weights fingerprint, for every tensor and file format."""

from __future__ import annotations

import functools
import os
import subprocess
import sys
import threading
import time
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from p2pkv.connectors.identity import weights as module
from p2pkv.connectors.identity.files import known_digests, mounts
from tests.cluster.agents import eventually
from tests.unit.connectors.weight_files import safetensors

LARGE = 5 << 20
TENSORS = {"embed": b"e" * LARGE, "norm": b"n" * 16_000, "bias": b"b" * 6}


def fingerprint(folder: Path, since_ns: int | None = None) -> str:
    lookup = functools.partial(known_digests.known_or_computed, since_ns=since_ns)
    return module.weights_fingerprint({file.name: file for file in folder.iterdir()}, lookup=lookup)


def pytorch(path: Path, tensors: dict[str, bytes]) -> None:
    with zipfile.ZipFile(path, "w") as archive:
        for name, data in tensors.items():
            archive.writestr(zipfile.ZipInfo(f"archive/data/{name}"), data)  # with a fixed timestamp


def opaque(path: Path, tensors: dict[str, bytes]) -> None:
    path.write_bytes(b"GGUF" + b"".join(tensors.values()))


def flip_bit(file: Path, offset: int) -> None:
    """Change a file in place, and restore its modification time."""
    before = file.stat()
    with file.open("r+b") as stream:
        (byte,) = os.pread(stream.fileno(), 1, offset)
        os.pwrite(stream.fileno(), bytes([byte ^ 1]), offset)

    def has_new_ctime() -> bool:
        os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
        return file.stat().st_ctime_ns != before.st_ctime_ns

    eventually(has_new_ctime)


@pytest.mark.parametrize(("write", "suffix"), [(safetensors, "safetensors"), (pytorch, "bin"), (opaque, "gguf")])
def test_every_bit_counts_in_every_format(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, write: Any, suffix: str
) -> None:
    monkeypatch.setattr(module, "CHUNK_BYTES", 1_000_003)
    file = tmp_path / f"model.{suffix}"
    write(file, TENSORS)
    found = [fingerprint(tmp_path)]
    write(file, TENSORS)
    assert fingerprint(tmp_path) == found[0]
    for offset in [*range(1000, LARGE, 299_993), file.stat().st_size - 1]:
        flip_bit(file, offset)
        found.append(fingerprint(tmp_path))
    assert len(set(found)) == len(found)


def test_the_split_into_files_counts_only_for_a_tensor_in_several_of_them(tmp_path: Path) -> None:
    def of_files(*contents: dict[str, bytes]) -> str:
        folder = tmp_path / str(len(list(tmp_path.iterdir())))
        folder.mkdir()
        for number, tensors in enumerate(contents):
            safetensors(folder / f"{number}.safetensors", tensors)
        return fingerprint(folder)

    assert of_files({"a": b"1", "b": b"2"}) == of_files({"b": b"2"}, {"a": b"1"}) != of_files({"a": b"2", "b": b"1"})
    assert of_files({"a": b"1"}, {"a": b"2"}) != of_files({"a": b"2"}, {"a": b"1"})


def test_an_invalid_safetensors_file_counts_in_full(tmp_path: Path) -> None:
    file = tmp_path / "model.safetensors"
    safetensors(file, {"norm": b"1234"})
    valid = file.read_bytes()
    contents = [b"\xff" * 9000, b"\xff" * 8999 + b"x", b"abc", b"", valid, valid[:-1], valid + b"1", valid + b"2"]
    found = set()
    for content in contents:
        file.write_bytes(content)
        found.add(fingerprint(tmp_path))
    assert len(found) == len(contents)


def test_a_process_exits_while_it_hashes(tmp_path: Path) -> None:
    file = tmp_path / "model.gguf"
    file.touch()
    os.truncate(file, 1 << 42)
    code = f"""
import pathlib, threading
from p2pkv.connectors.identity import weights
hashing, hash_ranges = threading.Event(), weights._range_digests
weights._range_digests = lambda *arguments: hashing.set() or hash_ranges(*arguments)
threading.Thread(target=weights.weights_fingerprint, args=[dict(a=pathlib.Path({str(file)!r}))], daemon=True).start()
hashing.wait()
"""
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)


class Host:
    """A model on a host that keeps the digests of files of any size and age."""

    def __init__(self, folder: Path) -> None:
        self.model = folder / "model"
        self.entries = folder / "cache/p2pkv/digests-v1"
        self.file = self.model / "model.safetensors"
        self.reads = 0
        self.after_read = lambda: None
        self.model.mkdir()
        safetensors(self.file, TENSORS)


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    host = Host(tmp_path)
    range_digests = module._range_digests

    def counted(*arguments: Any) -> Any:
        host.reads += 1
        digests = range_digests(*arguments)
        host.after_read()
        return digests

    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(module, "_range_digests", counted)
    monkeypatch.setattr(known_digests, "FILE_BYTES_MIN", 0)
    monkeypatch.setattr(known_digests, "SETTLED_NS", 0)
    monkeypatch.setattr(known_digests, "HASH_BYTES_PER_S_MIN", 1)
    monkeypatch.setattr(mounts, "TRACK_WRITES", {mounts.file_system_of(str(tmp_path)): "any"})
    return host


def test_a_file_is_read_again_only_after_a_change(host: Host) -> None:
    original = fingerprint(host.model)
    assert fingerprint(host.model) == original
    assert host.reads == 1
    flip_bit(host.file, 123_456)
    assert fingerprint(host.model) != original


@pytest.mark.parametrize(
    ("owner", "name", "value"), [(mounts, "TRACK_WRITES", {}), (known_digests, "SETTLED_NS", 1 << 60)]
)
def test_a_doubtful_ctime_limits_a_digest_to_the_engines_that_ran_then(
    host: Host, monkeypatch: pytest.MonkeyPatch, owner: Any, name: str, value: object
) -> None:
    monkeypatch.setattr(owner, name, value)
    started_ns = time.time_ns()
    for _ in range(2):
        fingerprint(host.model, started_ns)
    assert host.reads == 1
    fingerprint(host.model, time.time_ns())
    assert host.reads == 2


def test_a_doubtful_ctime_limits_a_digest_to_one_mount(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mounts, "TRACK_WRITES", {})
    started_ns = time.time_ns()
    fingerprint(host.model, started_ns)
    monkeypatch.setattr(known_digests, "_mount_of", lambda status: "another image")
    fingerprint(host.model, started_ns)
    assert host.reads == 2


def test_ranks_that_start_together_read_a_file_once(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    arrivals = threading.Semaphore(0)
    lock = known_digests._lock
    monkeypatch.setattr(known_digests, "_lock", lambda *arguments: arrivals.release() or lock(*arguments))
    host.after_read = lambda: [arrivals.acquire(timeout=10) for _ in range(4)]
    with ThreadPoolExecutor(4) as ranks:
        assert len(set(ranks.map(fingerprint, [host.model] * 4))) == 1
    assert host.reads == 1


@pytest.mark.parametrize("damage", [b"", b'{"read_at_ns": 1, "digests": {"no', b"[" * 100_000, b"\xff"])
def test_a_damaged_entry_is_replaced(host: Host, damage: bytes) -> None:
    original = fingerprint(host.model)
    (entry,) = host.entries.iterdir()
    entry.write_bytes(damage)
    assert fingerprint(host.model) == fingerprint(host.model) == original
    assert host.reads == 2


def test_the_entries_are_bounded(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(known_digests, "ENTRIES_MAX", 2)
    for number in range(4):
        safetensors(host.model / f"{number}.safetensors", {str(number): b"1"})
    fingerprint(host.model)
    assert len(list(host.entries.iterdir())) == 2


def test_a_write_behind_the_reader_is_an_error_but_a_chmod_is_not(host: Host) -> None:
    host.after_read = lambda: host.file.chmod(0o600 + host.reads)
    assert fingerprint(host.model)
    host.after_read = lambda: flip_bit(host.file, 123_456)
    with pytest.raises(ValueError, match="changed while it was read"):
        fingerprint(host.model)
