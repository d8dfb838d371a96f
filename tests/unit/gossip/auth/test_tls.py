"""Tests that certificates which peers would reject are detected when they are loaded."""

from __future__ import annotations

import datetime
import os
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.x509.oid import ExtendedKeyUsageOID

from p2pkv.errors import ConfigError
from p2pkv.gossip.auth.tls import Tls
from tests.unit.gossip.certificates import Authority

SERVER, CLIENT = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path, "authority")


@pytest.mark.parametrize("usages", [(), (SERVER, CLIENT)])
def test_client_and_server_certificate_is_accepted(
    authority: Authority, usages: tuple[x509.ObjectIdentifier, ...]
) -> None:
    Tls(*authority.issue("node", usages=usages), str(authority.path))


@pytest.mark.parametrize("usage", [SERVER, CLIENT])
def test_single_purpose_certificate_is_rejected_with_hint(authority: Authority, usage: x509.ObjectIdentifier) -> None:
    with pytest.raises(ConfigError, match="serverAuth, clientAuth"):
        Tls(*authority.issue("node", usages=(usage,)), str(authority.path))


def test_expired_or_foreign_certificate_is_rejected(authority: Authority, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="expired"):
        Tls(*authority.issue("old", ends=-datetime.timedelta(hours=1)), str(authority.path))
    with pytest.raises(ConfigError, match="would reject this node's TLS certificate"):
        Tls(*Authority(tmp_path, "stranger").issue("node"), str(authority.path))


async def test_invalid_replacement_keeps_current_certificate(authority: Authority) -> None:
    good = authority.issue("node")
    tls = Tls(*good, str(authority.path))
    before = tls.contexts.value
    for path, bad in zip(good, authority.issue("bad", usages=(SERVER,)), strict=True):
        os.replace(bad, path)
    await tls.contexts.refresh()
    assert tls.contexts.value is before and "would reject" in tls.contexts.problem


async def test_missing_files_are_reported_once(authority: Authority, caplog: pytest.LogCaptureFixture) -> None:
    certificate, key = authority.issue("node")
    contexts = Tls(certificate, key, str(authority.path)).contexts
    os.rename(key, f"{key}.away")
    for _ in range(2):
        await contexts.refresh()
    assert caplog.messages == [contexts.problem]
    os.rename(f"{key}.away", key)
    await contexts.refresh()
    assert not contexts.problem


def test_key_with_passphrase_is_rejected_without_prompt(authority: Authority) -> None:
    certificate, path = authority.issue("node")
    key = serialization.load_pem_private_key(Path(path).read_bytes(), None)
    encrypted = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.BestAvailableEncryption(b"secret")
    )
    Path(path).write_bytes(encrypted)
    with pytest.raises(ConfigError, match="passphrase"):
        Tls(certificate, path, str(authority.path))
