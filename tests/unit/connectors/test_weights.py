"""Tests of the weights fingerprint, for every tensor and file format."""

from __future__ import annotations

import zipfile
from pathlib import Path

import pytest

from p2pkv.connectors import weights as module
from tests.unit.connectors.weight_files import safetensors

LARGE = 5 << 20
TENSORS = {"embed": b"e" * LARGE, "norm": b"n" * 16_000, "bias": b"b" * 6}


def fingerprint(folder: Path) -> str:
    return module.weights_fingerprint({file.name: file for file in folder.iterdir()})


def pytorch(path: Path, tensors: dict[str, bytes]) -> None:
    with zipfile.ZipFile(path, "w") as archive:
        for name, data in tensors.items():
            archive.writestr(zipfile.ZipInfo(f"archive/data/{name}"), data)  # with a fixed timestamp


def opaque(path: Path, tensors: dict[str, bytes]) -> None:
    path.write_bytes(b"GGUF" + b"".join(tensors.values()))


@pytest.mark.parametrize(("write", "suffix"), [(safetensors, "safetensors"), (pytorch, "bin"), (opaque, "gguf")])
def test_one_changed_norm_changes_the_fingerprint_in_every_format(tmp_path: Path, write: object, suffix: str) -> None:
    assert callable(write)
    folders = [tmp_path / name for name in ("one", "copy", "tuned")]
    for folder in folders:
        folder.mkdir()
        norm = b"n" * 15_999 + b"x" if folder.name == "tuned" else TENSORS["norm"]
        write(folder / f"model.{suffix}", TENSORS | {"norm": norm})
    one, copy, tuned = map(fingerprint, folders)
    assert one == copy != tuned


def test_a_fine_tune_that_touches_a_large_tensor_everywhere_changes_the_fingerprint(tmp_path: Path) -> None:
    tuned = bytearray(TENSORS["embed"])
    tuned[::100] = b"x" * len(tuned[::100])
    for name, embed in (("one", TENSORS["embed"]), ("tuned", bytes(tuned))):
        (tmp_path / name).mkdir()
        safetensors(tmp_path / name / "model.safetensors", TENSORS | {"embed": embed})
    assert fingerprint(tmp_path / "one") != fingerprint(tmp_path / "tuned")


def test_one_changed_token_embedding_changes_the_fingerprint(tmp_path: Path) -> None:
    rows, width = 5000, 1024
    tuned = bytearray(rows * width)
    tuned[4321 * width : 4322 * width] = b"x" * width
    for name, embed in (("one", bytes(rows * width)), ("tuned", bytes(tuned))):
        (tmp_path / name).mkdir()
        safetensors(tmp_path / name / "model.safetensors", {"model.embed_tokens.weight": embed}, rows=rows)
    assert fingerprint(tmp_path / "one") != fingerprint(tmp_path / "tuned")


def test_invalid_safetensors_file_is_still_sampled(tmp_path: Path) -> None:
    for name, data in (("one", b"\xff" * 9000), ("other", b"\xff" * 8999 + b"x"), ("short", b"abc")):
        (tmp_path / name).mkdir()
        (tmp_path / name / "model.safetensors").write_bytes(data)
    assert len({fingerprint(tmp_path / name) for name in ("one", "other", "short")}) == 3


def test_large_model_is_sampled_within_the_budget(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "SAMPLED_BYTES", 1 << 20)
    read = []
    pread = module.os.pread
    monkeypatch.setattr(module.os, "pread", lambda fd, n, at: read.append(n) or pread(fd, n, at))
    safetensors(tmp_path / "model.safetensors", {f"t{n}": b"w" * 2000 for n in range(2000)})
    fingerprint(tmp_path)
    assert len(read) == 2000  # every tensor
    assert sum(read) <= 1 << 20
