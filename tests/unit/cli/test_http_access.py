"""Startup and doctor checks of the HTTP endpoint's tokens and certificates."""

from __future__ import annotations

from pathlib import Path

import pytest

from p2pkv.cli.checks.base import Status
from p2pkv.cli.checks.network import check_http
from p2pkv.config import Http, load
from p2pkv.errors import ConfigError
from tests.unit.gossip.certificates import Authority

LINE = "operator alice alice-alice-alice-alice\n"


@pytest.fixture
def tokens(tmp_path: Path) -> str:
    (tmp_path / "tokens").write_text(LINE)
    (tmp_path / "tokens").chmod(0o600)
    return str(tmp_path / "tokens")


def test_readable_or_unencrypted_tokens_warn(tokens: str, tmp_path: Path) -> None:
    assert check_http(Http()).status is Status.OK
    assert check_http(Http(tokens=tokens)).status is Status.OK
    heard = check_http(Http(tokens=tokens, host="0.0.0.0"))
    assert heard.status is Status.WARN and "http.tls_certificate" in heard.hint
    certificate, key = Authority(tmp_path, "authority").issue("agent")
    sealed = Http(tokens=tokens, host="0.0.0.0", tls_certificate=certificate, tls_key=key)
    assert check_http(sealed).status is Status.OK
    Path(tokens).chmod(0o644)
    assert "chmod o=,g-w" in check_http(sealed).hint


def test_invalid_http_settings_prevent_startup(tokens: str, tmp_path: Path) -> None:
    Path(tokens).write_text(LINE + "operator bob\n")
    with pytest.raises(ConfigError, match="line=2"):
        check_http(Http(tokens=tokens))
    with pytest.raises(ConfigError, match="certificates"):
        check_http(Http(tls_certificate=tokens, tls_key=tokens))
    for half in ({"http.tls_key": "k"}, {"http.tls_authority": "a"}):
        with pytest.raises(ConfigError, match="must be set together"):
            load(environ={}, overrides=half.items())
