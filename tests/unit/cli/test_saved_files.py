"""User-supplied files parse identically in every encoding and line ending, or fail with a clear error."""

from __future__ import annotations

import codecs
import gzip
import io
from collections.abc import Callable
from pathlib import Path

import pytest

from p2pkv.agent.http import auth
from p2pkv.bench import trace
from p2pkv.cli.ops.lookup import words
from p2pkv.cli.ops.support_bundle import redact, secrets
from p2pkv.cli.token import token
from p2pkv.config import Config, Http
from p2pkv.errors import ConfigError, InvalidArgument

TRACE = '{"timestamp": 0, "hash_ids": [7, 8]}\n{"timestamp": 1500, "hash_ids": [7, 9]}\n'
REQUESTS = [trace.Request(0.0, [0, 1]), trace.Request(1.5, [0, 2])]
SECRET = "a-token-of-twenty-characters"

Save = Callable[[str], bytes]
WAYS: dict[str, Save] = {
    "utf-8 with a mark": lambda text: text.encode("utf-8-sig"),
    "PowerShell": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "big-endian": lambda text: codecs.BOM_UTF16_BE + text.encode("utf-16-be"),
    "utf-16 without a mark": lambda text: text.encode("utf-16-le"),
    "carriage returns": lambda text: text.replace("\n", "\r").encode(),
    "no-break spaces": lambda text: text.replace(" ", "\u00a0").encode(),
    "no final newline": lambda text: text.rstrip().encode(),
}
saved = pytest.mark.parametrize("save", WAYS.values(), ids=WAYS)


@saved
@pytest.mark.parametrize("pack", [bytes, gzip.compress])
def test_trace_is_read_in_every_encoding(tmp_path: Path, save: Save, pack: Callable[[bytes], bytes]) -> None:
    (path := tmp_path / "trace").write_bytes(pack(save(TRACE)))
    assert trace.read(path) == REQUESTS


def test_concatenated_traces_with_byte_order_marks(tmp_path: Path) -> None:
    (path := tmp_path / "trace").write_bytes(b"".join(line.encode("utf-8-sig") for line in TRACE.splitlines(True)))
    assert trace.read(path) == REQUESTS


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (b'[{"timestamp": 0, "hash_ids": [1]}]', "JSON array"),
        (b'{\n "timestamp": 0,\n "hash_ids": [1]\n}', "several lines"),
        ('{\u201ctimestamp\u201d: 0, "hash_ids": [1]}'.encode(), "LEFT DOUBLE QUOTATION MARK"),
        ('{"timestamp": 0, "hash_ids": ["é"]}'.encode("cp1252"), "not UTF-8"),
    ],
)
def test_rejected_trace_names_the_cause(tmp_path: Path, data: bytes, cause: str) -> None:
    (path := tmp_path / "trace").write_bytes(data)
    with pytest.raises(InvalidArgument, match=f"line 1.*{cause}"):
        trace.read(path)


@saved
def test_a_token_file_is_read_extended_and_kept_out_of_support_bundles(tmp_path: Path, save: Save) -> None:
    (path := tmp_path / "tokens").write_bytes(save(f"# Zoë\noperator zoe {SECRET}\n"))
    token(path, name="bob")
    first, second = auth.read(path)
    assert (first.secret, second.name) == (SECRET, "bob")
    assert {SECRET, second.secret} <= secrets(Config(http=Http(tokens=str(path))))


def test_an_invisible_character_in_a_token_is_named() -> None:
    with pytest.raises(ConfigError, match="not ASCII"):
        auth.parse(f"operator zoe {SECRET}\u200b")


@saved
def test_token_ids_on_standard_input(monkeypatch: pytest.MonkeyPatch, save: Save) -> None:
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(save("1, 2,\n3\n"))))
    assert words("-") == ["1", "2", "3"]


def test_support_bundle_redacts_block_hashes_in_storage_errors() -> None:
    assert redact(f"cannot read v1/{'0' * 16}/ab/{'ab' * 32}: EIO", []) == f"cannot read v1/{'0' * 16}/ab/HASH: EIO"
