"""Which failed starts a service manager should repeat."""

import socket
import ssl
from pathlib import Path

import pytest

from p2pkv import config
from p2pkv.cli.process import is_transient
from p2pkv.cli.startup import check_startup
from p2pkv.errors import ConfigError, TransportUnavailable
from p2pkv.store import mounts
from tests.unit.gossip.certificates import DAY, Authority


@pytest.mark.parametrize(
    ("settings", "transient"),
    [
        ("peer.host=192.0.2.1 peer.port=7841 peer.insecure=true", True),
        ("disk.path=late/tier disk.capacity=8MiB", True),
        ("disk.path=tier disk.capacity=900TiB", True),
        ("peer.keys=late/keys", True),
        ("engine.socket_mode=0660 engine.socket_group=not-yet-known engine.tenants=not-yet-known=a", True),
        ("peer.keys=fstab", False),
        ("peer.keys=late/keys store.capacity=900TiB", False),
    ],
)
def test_failed_checks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, settings: str, transient: bool) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(mounts, "FSTAB", "fstab")
    Path("fstab").write_text(f"/dev/x {tmp_path}/late ext4 nofail")
    given = f"state_dir=:memory: http.enabled=false peer.port=0 engine.socket=s {settings}".split()
    loaded = config.load(None, environ={}, overrides=config.pairs(given))
    with pytest.raises(ConfigError) as raised:
        check_startup(loaded)
    assert is_transient(raised.value) == transient


def test_names_and_devices_may_appear_but_certificates_stay_invalid() -> None:
    assert is_transient(socket.gaierror(socket.EAI_AGAIN, "")) and is_transient(TransportUnavailable("no device"))
    assert not is_transient(ssl.SSLError(9, "PEM lib"))


@pytest.mark.parametrize(("fault", "transient"), [("early", True), ("expired", True), ("foreign", False)])
def test_start_is_retried_until_the_clock_is_set_or_the_certificate_is_renewed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str, transient: bool
) -> None:
    monkeypatch.chdir(tmp_path)
    authority = Authority(tmp_path, "cell")
    certificate, key = {
        "early": authority.issue("early", begins=DAY / 2),
        "expired": authority.issue("expired", ends=-DAY / 2),
        "foreign": Authority(tmp_path, "other").issue("foreign"),
    }[fault]
    given = ["state_dir=:memory:", "http.enabled=false", "peer.port=0", "engine.socket=s"]
    given += [f"peer.tls_certificate={certificate}", f"peer.tls_key={key}", f"peer.tls_authority={authority.path}"]
    with pytest.raises(ConfigError, match="would reject") as raised:
        check_startup(config.load(None, environ={}, overrides=config.pairs(given)))
    assert is_transient(raised.value) == transient
