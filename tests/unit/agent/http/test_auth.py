"""Tests of HTTP tokens: roles, reloading the token file, and keeping secrets out of errors."""

from __future__ import annotations

import errno
import logging
import os
from pathlib import Path

import pytest

from p2pkv.agent.http.auth import DRAIN, EVICT, NotAllowed, Tokens, parse, read
from p2pkv.cli.token import token
from p2pkv.errors import ConfigError

ALICE = "alice-alice-alice-alice"
POD = "pod-pod-pod-pod-pod-pod"


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "tokens"
    path.write_text(f"# who may do what\n\noperator alice {ALICE}\ndrainer pod {POD}\n")
    return path


async def test_a_role_gives_its_rights_and_no_others(file: Path) -> None:
    tokens = Tokens(str(file))
    assert await tokens.admit(f"Bearer {ALICE}", EVICT) == "alice"
    assert await tokens.admit(f"bearer {POD}", DRAIN) == "pod"
    with pytest.raises(NotAllowed, match="the role drainer lacks") as refused:
        await tokens.admit(f"Bearer {POD}", EVICT)
    assert refused.value.known and "operator" in refused.value.hint


NOT_KNOWN = [
    "",
    "Bearer",
    "Bearer ",
    f"Bearer {ALICE}x",
    f"Bearer {ALICE[:-1]}",
    f"Basic {ALICE}",
    ALICE,
    "Bearer \xff\udcff",
]


@pytest.mark.parametrize("shown", NOT_KNOWN)
async def test_invalid_authorization_is_rejected(file: Path, shown: str) -> None:
    with pytest.raises(NotAllowed) as refused:
        await Tokens(str(file)).admit(shown, DRAIN)
    assert not refused.value.known
    assert ALICE not in str(refused.value)


async def test_without_token_file_requests_are_denied_with_a_hint() -> None:
    with pytest.raises(NotAllowed, match="this agent has no API tokens"):
        await Tokens("").admit(f"Bearer {ALICE}", DRAIN)
    with pytest.raises(NotAllowed):
        await Tokens("").admit("Bearer ", DRAIN)


async def test_token_file_is_reloaded_and_fails_closed(file: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    tokens = Tokens(str(file))
    file.write_text("operator bob bob-bob-bob-bob-bob-bob\n")
    assert await tokens.admit("Bearer bob-bob-bob-bob-bob-bob", EVICT) == "bob"
    with pytest.raises(NotAllowed):
        await tokens.admit(f"Bearer {ALICE}", DRAIN)
    file.write_text(f"operator alice {ALICE}\nadmin bob bob-bob-bob-bob-bob-bob-bob\n")
    with pytest.raises(NotAllowed):
        await tokens.admit(f"Bearer {ALICE}", DRAIN)
    file.unlink()
    with pytest.raises(NotAllowed):
        await tokens.admit(f"Bearer {ALICE}", DRAIN)
    assert "line=2" in caplog.text and "bob (operator)" in caplog.text
    assert "bob-bob" not in caplog.text and ALICE not in caplog.text


NO_LINES = ["operator a", f"alice {ALICE}", f"root alice {ALICE}", "operator alice short", f"operator al!ce {ALICE}",
            f"operator alice {ALICE} x", f"operator alice {ALICE}\xe9"]  # fmt: skip


@pytest.mark.parametrize("line", NO_LINES)
def test_invalid_line_is_reported_by_number_only(tmp_path: Path, line: str) -> None:
    (tmp_path / "tokens").write_text(f"\n{line}\n")
    with pytest.raises(ConfigError) as refused:
        read(tmp_path / "tokens")
    assert ALICE not in str(refused.value)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root makes files for others")
def test_the_agent_can_read_a_file_that_root_makes_in_its_directory(tmp_path: Path) -> None:
    os.chown(tmp_path, 0, 61_001)
    tmp_path.chmod(0o750)
    token(tmp_path / "tokens", "alice", "operator")
    made = (tmp_path / "tokens").stat()
    assert (made.st_gid, made.st_mode & 0o777) == (61_001, 0o640)


def test_permission_error_names_the_uid(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError(errno.EACCES, "Permission denied")

    monkeypatch.setattr("builtins.open", refuse)
    with pytest.raises(ConfigError, match="through its owner or group"):
        read(file)


def test_two_users_cannot_share_a_token() -> None:
    with pytest.raises(ConfigError, match="twice"):
        parse(f"operator alice {ALICE}\ndrainer bob {ALICE}\n")
    assert ALICE not in repr(parse(f"operator alice {ALICE}")) + str(parse(f"operator alice {ALICE}")[0])
