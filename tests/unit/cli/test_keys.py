"""``p2pkv keys``: key generation and three-step rotation, without ever printing a secret."""

from __future__ import annotations

import base64
import json
from pathlib import Path
from typing import Any

import pytest

from p2pkv.cli import main


def keys(capsys: pytest.CaptureFixture[str], *arguments: Any, code: int = 0) -> dict[str, Any]:
    with pytest.raises(SystemExit) as ended:
        main(["keys", *map(str, arguments), "--json"])
    assert ended.value.code == code
    captured = capsys.readouterr()
    answer: dict[str, Any] = json.loads(captured.out or captured.err)
    return answer


def test_full_rotation(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "keys"
    first = keys(capsys, "generate", "--file", path)["in_use"]
    assert path.stat().st_mode & 0o777 == 0o600
    installed = keys(capsys, "install", "--file", path)
    assert installed["in_use"] == first and len(installed["installed"]) == 2
    second = next(name for name in installed["installed"] if name != first)
    assert keys(capsys, "use", second, "--file", path)["in_use"] == second
    assert keys(capsys, "remove", first, "--file", path) == {"in_use": second, "installed": [second]}
    assert keys(capsys, "list", "--file", path) == {"in_use": second, "installed": [second]}


def test_install_imports_key_from_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    one, other = tmp_path / "one", tmp_path / "other"
    first = keys(capsys, "generate", "--file", one)["in_use"]
    keys(capsys, "generate", "--file", other)
    assert first in keys(capsys, "install", "--file", other, "--from", one)["installed"]


def test_new_key_is_distributed_before_use(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    one, other = tmp_path / "one", tmp_path / "other"
    first = keys(capsys, "generate", "--file", one)["in_use"]
    other.write_bytes(one.read_bytes())
    both = keys(capsys, "install", "--file", one)["installed"]
    assert keys(capsys, "install", "--file", other, "--from", one) == {"in_use": first, "installed": both}
    assert keys(capsys, "install", "--file", other, "--from", one)["installed"] == both  # idempotent
    for path in (one, other):
        assert keys(capsys, "use", "--file", path)["in_use"] == both[1]


def test_install_reminds_to_distribute_key(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    keys(capsys, "generate", "--file", tmp_path / "keys")
    with pytest.raises(SystemExit):
        main(["keys", "install", "--file", str(tmp_path / "keys")])
    assert "install --from" in capsys.readouterr().err


def test_list_in_use_prints_only_active_key(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    first = keys(capsys, "generate", "--file", tmp_path / "keys")["in_use"]
    with pytest.raises(SystemExit):
        main(["keys", "list", "--in-use", "--file", str(tmp_path / "keys")])
    assert capsys.readouterr().out == f"{first}\n"


def test_invalid_operations_fail_with_hint(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "keys"
    only = keys(capsys, "generate", "--file", path)["in_use"]
    for arguments in (
        ("generate", "--file", path), ("remove", only, "--file", path), ("use", "00000000", "--file", path),
        ("use", "no hex", "--file", path), ("list", "--file", tmp_path / "none"),
    ):  # fmt: skip
        assert keys(capsys, *arguments, code=2)["error"]["message"]


def test_no_secret_is_ever_shown(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "keys"
    shown = str(keys(capsys, "generate", "--file", path)) + str(keys(capsys, "install", "--file", path))
    for line in path.read_text().split():
        assert line not in shown and base64.b64decode(line).hex() not in shown
