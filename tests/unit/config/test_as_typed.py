"""Settings in the forms that users type: accepted if unambiguous, else rejected with key, source and fix."""

from __future__ import annotations

import codecs
import json
from pathlib import Path
from typing import Any

import msgspec
import pytest

from p2pkv.config import Config, SettingValue, load, service_variables
from p2pkv.errors import ConfigError

NOTHING: dict[str, str] = {}
SAMPLE = "peer:\n  rack: Zürich\n  port: 7999 # ours\nstore:\n  capacity: 1GiB\n"


def from_file(directory: Path, text: str | bytes, name: str = "c.yaml") -> Config:
    path = directory / name
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return load(path, environ=NOTHING)


def value(config: Config, key: str) -> Any:
    section, _, name = key.rpartition(".")
    return getattr(getattr(config, section) if section else config, name)


@pytest.mark.parametrize(
    ("key", "typed", "meant"),
    [
        ("store.capacity", "268435456", "268435456"),
        ("peer.rack", "7", "7"),
        ("peer.rack", "007", "007"),
        ("peer.rack", "no", "no"),
        ("peer.rack", "1:30", "1:30"),
        ("peer.seeds", "10.0.0.6:7841", ("10.0.0.6:7841",)),
        ("peer.seeds", "a:1, b:2", ("a:1", "b:2")),
        ("peer.seeds", '["a:1", "b:2"]', ("a:1", "b:2")),
        ("peer.seeds", "['[fd00::1]:1']", ("[fd00::1]:1",)),
        ("store.capacity", '"1GiB"', "1GiB"),
        *[
            ("peer.advertise", text, text.strip('"'))
            for text in ("10.0.0.5", "node-a", "10.0.0.5:80", '"fd00::1"', '"[fd00::1]:80"')
        ],
        *[(key, '"[::1]"', "::1") for key in ("peer.host", "http.host", "router.host")],
        ("peer.port", "7_999", 7999),
        ("peer.port", "7999.0", 7999),
        ("peer.port", "1e3", 1000),
        ("transport.stall_ms", "2s", 2000),
        ("peer.purge_s", "2 min", 120.0),
        ("transport.kind", "TCP", "tcp"),
        *[("engine.directory", word, False) for word in ("no", "off", "false", "False", "NO", "0")],
        *[("peer.zeroconf", word, True) for word in ("yes", "on", "true", "True", "On", "1")],
    ],
)
def test_a_value_means_the_same_in_the_file_the_environment_and_a_flag(
    tmp_path: Path, key: str, typed: str, meant: object
) -> None:
    section, name = key.split(".")
    variable = f"P2PKV_{section}_{name}".upper()
    for config in (
        from_file(tmp_path, f"{section}:\n  {name}: {typed}\n"),
        from_file(tmp_path, f"{key}: {typed}\n"),
        load(environ={variable: typed}),
        load(environ=NOTHING, overrides=[(key, typed)]),
    ):
        assert value(config, key) == meant


@pytest.mark.parametrize(
    "text", ["", "# nothing yet\n", "peer:\n", "peer:\n  # port: 1\nstore:\n", "peer:\n  seeds:\n    # - a:1\n"]
)
def test_commented_out_settings_keep_defaults(tmp_path: Path, text: str) -> None:
    assert from_file(tmp_path, text) == Config()


@pytest.mark.parametrize(
    "data",
    [
        codecs.BOM_UTF8 + SAMPLE.encode(),
        SAMPLE.replace("\n", "\r\n").encode(),
        SAMPLE.encode("utf-16"),
        SAMPLE.encode("utf-16-le"),
        SAMPLE.encode("utf-16-be"),
        SAMPLE.encode("utf-32"),
        SAMPLE.replace(": ", ":\t").encode(),
        SAMPLE.replace(": ", ":\u00a0").encode(),
        b'{\n\t"peer": {"rack": "Z\\u00fcrich", "port": 7999},\n\t"store": {"capacity": "1GiB"}\n}\n',
    ],
)
def test_file_is_read_in_any_encoding_and_line_ending(tmp_path: Path, data: bytes) -> None:
    config = from_file(tmp_path, data)
    assert (config.peer.rack, config.peer.port, config.store.capacity) == ("Zürich", 7999, "1GiB")


def test_show_config_output_is_valid_configuration(tmp_path: Path) -> None:
    config = from_file(tmp_path, SAMPLE + "http:\n  tokenizers: [m=/t.json]\n")
    assert from_file(tmp_path, json.dumps(msgspec.to_builtins(config), indent=2), "c.json") == config


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("peer:\n  keys: /k\nhttp:\n  port: 1\npeer:\n  rack: r\n", ["'peer'", "twice", "1 and 5"]),
        ("peer:\n  port: 1\n  rack: r\n  port: 2\n", ["'port'", "twice", "2 and 4"]),
        ("peer:\n  port: 1\npeer.port: 2\n", ["peer.port", "twice", "2 and 3"]),
        ("peer:\n  <<: 5\n", ["line=2", "merging"]),
        ("peer:\n\tport: 1\n", ["line=2", "spaces, not tabs"]),
        ("peer:\n  rack: r\n  port: 99999\n", ["peer.port", "99999", "c.yaml, line 3", "0 to 65,535"]),
        ("log:\n  level: warn\n", ["log.level", "line 2", "debug, info, warning or error", "Did you mean warning?"]),
        ("transport:\n  stall_ms: soon\n", ["transport.stall_ms", "milliseconds"]),
        ("store:\n  capacity: 1 apple\n", ["store.capacity", "64MiB", "25%"]),
        ("store:\n  capacity:\n", ["store.capacity", "64MiB"]),
        ("peer:\n  seeds:\n  - a: 1\n", ["peer.seeds", "line=3"]),
        ("peer:\n  seeds: [a:1, b]\n", ["peer.seeds", "'b'", "host:port"]),
        ("peer:\n  seeds: http://10.0.0.6:7841\n", ["peer.seeds", "line 2", "host:port"]),
        ("peer:\n  advertise: http://10.0.0.6:7841\n", ["peer.advertise", "line 2", "host:port or host"]),
        ("peer:\n  advertise: 10.0.0.6:99999\n", ["peer.advertise", "line 2"]),
        ("peer:\n  dns: cell.default.svc\n", ["peer.dns", "line 2", "host:port"]),
        ("peer:\n  rack: [a, b]\n", ["peer.rack", "one value"]),
        ("http:\n  adapters: [sql]\n", ["http.adapters", "'sql'", "name=path"]),
        ("peer:\n  heartbeat-ms: 100\n", ["peer.heartbeat_ms"]),
        ("peer:\n  remember_s: 5\n", ["peer.remember_s", "line 2", "removed"]),
        ("Peer:\n  port: 1\n", ["peer.port"]),
        ("peer:\n  rack: Z\xfcrich\n".encode("latin-1"), ["UTF-8", "line=2"]),
        ("state_dir: ~nobody-of-this-name/x\n", ["state_dir", "line 1", "~nobody-of-this-name"]),
        ("state_dir: $P2PKV_NO_SUCH_NAME/x\n", ["state_dir", "$P2PKV_NO_SUCH_NAME"]),
    ],
)
def test_invalid_line_is_reported_with_allowed_values(tmp_path: Path, text: str | bytes, words: list[str]) -> None:
    with pytest.raises(ConfigError) as caught:
        from_file(tmp_path, text)
    for word in words:
        assert word in str(caught.value), str(caught.value)


def test_a_wrong_variable_or_flag_is_named() -> None:
    with pytest.raises(ConfigError, match="variable P2PKV_PEER_PORT"):
        load(environ={"P2PKV_PEER_PORT": "x"})
    with pytest.raises(ConfigError, match="--peer-port"):
        load(environ=NOTHING, overrides=[SettingValue("peer.port", 99_999, "--peer-port")])


def test_conflicting_settings_are_reported_with_sources(tmp_path: Path) -> None:
    (tmp_path / "c.yaml").write_text("peer:\n  port: 7000\n")
    with pytest.raises(ConfigError) as caught:
        load(tmp_path / "c.yaml", environ={"P2PKV_HTTP_PORT": "7000"})
    assert "c.yaml, line 2" in str(caught.value) and "P2PKV_HTTP_PORT" in str(caught.value)


def test_paths_expand_home_and_variables(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    config = from_file(
        tmp_path,
        "state_dir: ~/state\nengine: {socket: $HOME/s}\nhttp: {tokenizers: m=~/t}\n"
        "peer: {keys: ~/k, tls_certificate: ~/c, tls_key: '${HOME}/p', tls_authority: ~/a}\n",
    )
    peer = config.peer
    paths = [config.state_dir, config.engine.socket, peer.keys, peer.tls_certificate, peer.tls_key, peer.tls_authority]
    assert paths == [f"{tmp_path}/{name}" for name in ("state", "s", "k", "c", "p", "a")]
    assert config.http.tokenizers == (f"m={tmp_path}/t",)
    assert load(environ={"P2PKV_CONFIG": "~/c.yaml"}) == config


def service(name: str, port: int, port_name: str = "") -> dict[str, str]:
    """Return the variables that Kubernetes documents injecting into every pod for a Service."""
    prefix, address = name.upper().replace("-", "_"), "10.0.0.1"
    each = f"{prefix}_PORT_{port}_TCP"
    found = {
        f"{prefix}_SERVICE_HOST": address, f"{prefix}_SERVICE_PORT": str(port),
        f"{prefix}_PORT": f"tcp://{address}:{port}", each: f"tcp://{address}:{port}",
        f"{each}_PROTO": "tcp", f"{each}_PORT": str(port), f"{each}_ADDR": address,
    }  # fmt: skip
    return found | ({f"{prefix}_SERVICE_PORT_{port_name.upper()}": str(port)} if port_name else {})


@pytest.mark.parametrize(
    "name", ["p2pkv", "p2pkv-peer", "p2pkv-http", "p2pkv-store", "p2pkv-agent", "p2pkv-config", "p2pkv-a-b"]
)
def test_kubernetes_service_variables_are_ignored(name: str) -> None:
    variables = service(name, 7840, "metrics")
    assert load(environ=variables) == Config()
    assert service_variables(variables) == sorted(variables)


def test_explicit_port_variable_applies_despite_service_of_same_name() -> None:
    variables = service("p2pkv-peer", 7841) | {"P2PKV_PEER_PORT": "7999"}
    assert load(environ=variables).peer.port == 7999
    assert "P2PKV_PEER_PORT" not in service_variables(variables)
