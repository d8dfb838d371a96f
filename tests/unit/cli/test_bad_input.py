"""Oversized or malformed input gets a short error that names the limit."""

import contextlib
import gzip
import io
import json

import pytest

from p2pkv.bench import trace
from p2pkv.bench.fleet.records import ResultDirectory
from p2pkv.bench.fleet.workloads import Shape
from p2pkv.bench.trace import read as read_trace
from p2pkv.cli import main
from p2pkv.cli.ops.support_bundle import secrets
from p2pkv.config import Config, Http
from p2pkv.errors import ConfigError, InvalidArgument
from p2pkv.scheduler.engines.client import EngineClient
from p2pkv.scheduler.policy.config_file import read_policy
from p2pkv.store.shared.urls import open_backend
from p2pkv_benchmarks.replicas.model import token_bytes

DEEP = "[" * 100_000 + "]" * 100_000
LONG = "9" * 100_000
MERGES = "a0: &a0 {x: 1}\n" + "".join(f"a{n + 1}: &a{n + 1} {{<<: [*a{n}, *a{n}]}}\n" for n in range(20))


def request(**fields):
    return json.dumps({"timestamp": 0, "hash_ids": [1, 2]} | fields) + "\n"


@pytest.fixture
def error_of(capsys, monkeypatch):
    monkeypatch.setenv("P2PKV_HTTP_ENABLED", "false")  # no command reaches an agent

    def run(command, last):
        with pytest.raises(SystemExit) as ended:
            main([*command.split(), str(last)])
        text = capsys.readouterr().err
        assert ended.value.code == 2 and len(text) < 1_500
        return text

    return run


@pytest.mark.parametrize(
    "command",
    ["sim-cache --trace", "bench route --trace", "sim --replay", "status --config", "keys list --file", "token --file"],
)
def test_endless_file(error_of, command):
    assert "limit" in error_of(command, "/dev/zero")


@pytest.mark.parametrize(
    ("command", "content", "named"),
    [
        ("sim-cache --trace", '{"extra":' + "[" * 900_000, "100 levels"),
        ("sim-cache --trace", request(hash_ids=[LONG] * 2), "<= 256"),
        ("bench route --trace", request() + request(timestamp=1e300), "timestamps span"),
        ("sim-cache --trace", '{"timestamp": 1e999, "hash_ids": [1]}', "timestamp"),
        ("sim-cache --trace", request(output_length=10**400), "10,000,000"),
        ("sim --replay", DEEP, "100 levels"),
        ("sim --replay", '{"rows": [{"case": 1}]}', "not a simulation report"),
        ("status --config", "- " * 2_000, "100 levels"),
        ("status --config", r'state_dir: "\0"', "NUL"),
        ("status --config", MERGES, "200000 YAML nodes"),
        ("status --config", "<<: {[a]: 1}", "not a string"),
        ("status --config", f"peer: {{port: {LONG}}}", "65,535"),
    ],
    ids=lambda value: value[:20],
)
def test_malformed_file(error_of, tmp_path, command, content, named):
    (path := tmp_path / "input").write_text(content)
    assert named in error_of(command, path)


@pytest.mark.parametrize("limit", ["LINE_CHARS_MAX", "LINES_MAX", "BLOCKS_MAX", "DISTINCT_BLOCKS_MAX"])
def test_large_trace(error_of, tmp_path, monkeypatch, limit):
    monkeypatch.setattr(trace, limit, 1)
    (path := tmp_path / "input").write_bytes(gzip.compress(2 * request().encode()))
    assert "limit=1)" in (text := error_of("sim-cache --trace", path)) or "limit of 1 " in text


def test_exhausted_memory(error_of, monkeypatch):
    monkeypatch.setattr(trace, "read", lambda path: bytes(1 << 60))
    assert "out of memory" in error_of("sim-cache --trace", "any")


@pytest.mark.parametrize("command", ["lookup", "explain", "retain"])
def test_large_standard_input(error_of, monkeypatch, command):
    for data, named in (bytes(65 << 20), "64 MiB"), (b"1," * 70_000, "limit=65536"):
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(data)))
        assert named in error_of(f"{command} --model m --hashes", "-")


@pytest.mark.parametrize(
    ("command", "value", "named"),
    [
        ("", LONG, "No such command"),
        ("", f"--{LONG}", "No such option"),
        ("top --count", LONG, "--count"),
        ("top --interval", "nan", "3,600 seconds"),
        ("retain --json --ttl", LONG, '{"error":'),
        ("lookup --model m --tokens", LONG, "256 characters"),
        ("sim-cache --trace any --nodes", LONG, "from 1 to"),
        ("sim --nodes 3 --changes", "nan", "from 0 to"),
        ("sim --nodes 3 --frames-per-s", "0", "greater than 0"),
        ("sim --nodes 3 --seed", "-1", "from 0 to"),
        ("sim --chaos 1 --seed", "-1", "from 0 to"),
        ("sim --chaos", "-1", "--chaos"),
        ("bench ttft --mbit", "inf", "finite"),
        ("sim-cache --trace any --policy", ".:Policy", "cannot import"),
        ("agent --show-config --seed", "a..b:7841", "peer.seeds"),
        ("agent --show-config --set", "http.host=a..b", "http.host"),
        ("token --file", LONG, "name too long"),
        ("status --agent", "[", "invalid agent address"),
    ],
    ids=lambda value: value[:20],
)
def test_large_or_malformed_argument(error_of, command, value, named):
    assert named in error_of(command, value)


def test_argument_that_is_not_utf_8(error_of, tmp_path):
    assert "UTF-8" in error_of("token --file", tmp_path / "\udcff")


def test_model_with_a_malformed_size(tmp_path):
    (tmp_path / "config.json").write_text('{"hidden_size": "large"}')
    with pytest.raises(ConfigError, match="hidden_size"):
        token_bytes(tmp_path)


def test_files_that_settings_name(tmp_path):
    with pytest.raises(ConfigError, match="65536 bytes"):
        EngineClient(key_file="/dev/zero")
    assert secrets(Config(http=Http(tokens="/dev/zero")))
    (path := tmp_path / "policy").write_text("a: !!bool maybe")
    with pytest.raises(ConfigError, match="YAML tag"):
        read_policy(str(path))


def test_files_in_the_directories_of_benchmarks(tmp_path):
    for name in "config.json", "measurements.json":
        (tmp_path / name).write_text('[{"extra":' + DEEP + "}]")
    with pytest.raises(ConfigError, match="100 levels"):
        token_bytes(tmp_path)
    with pytest.raises(InvalidArgument, match="output directory"):
        ResultDirectory(tmp_path, Shape(), add=True)


def test_trace_may_have_any_finite_timestamp(tmp_path):
    (path := tmp_path / "trace").write_text('{"timestamp": 1.8e18, "hash_ids": [1]}')
    assert read_trace(path)[0].at_s == 1.8e15


@pytest.mark.parametrize(
    "setting",
    [
        "http.host=127.0.0.1:1000", "peer.host=10.0.0.999", "router.host=[::1]:80", "peer.host=10.0.0.0/8",
        "peer.seeds=10.0.0.999:1", "peer.advertise=a:1:2", "events.publish=tcp://127.0.0.1:99999",
        "router.ext_proc=127.0.0.1:99999", "router.health=9003", "engine.socket_group=99999999999999",
    ],
)  # fmt: skip
def test_malformed_setting(error_of, setting):
    assert f"{setting.partition('=')[0]} cannot be" in error_of("agent --show-config --set", setting)


def test_malformed_storage_url():
    with pytest.raises(ConfigError, match="not a valid storage URL") as error:
        open_backend("redis://:secret@[x")
    assert "secret" not in str(error.value)


def test_full_disk(error_of, tmp_path):
    with open("/dev/full", "w") as full, contextlib.redirect_stdout(full):
        assert "standard output" in error_of("", "--version")
    (tmp_path / "trace").write_text(request() * 2)
    assert "No space left" in error_of("sim-cache --plot /dev/full --trace", tmp_path / "trace")
