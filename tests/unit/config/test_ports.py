"""Port ranges in engine addresses, in every place that takes such addresses."""

import pytest

from p2pkv.bench.fleet.endpoints import parse_engines
from p2pkv.cli import main
from p2pkv.config import expand_ports, load
from p2pkv.errors import ConfigError
from tests.unit.config.port_ranges import MISTYPED


@pytest.mark.parametrize(
    ("typed", "expanded"),
    [
        ("h:8000-8002", "h:8000 h:8001 h:8002"),
        ("h:8000-8000", "h:8000"),
        ("h:1, 3-4,3,i:5,7", "h:1 h:3 h:4 i:5 i:7"),
        ("https://gpu-1:1-2/v1", "https://gpu-1:1/v1 https://gpu-1:2/v1"),
        ("http://h:1,2=ab", "http://h:1=ab http://h:2=ab"),
        ("[fd00::1]:1-2", "[fd00::1]:1 [fd00::1]:2"),
    ],
)
def test_each_port_becomes_an_address(typed, expanded):
    assert expand_ports(typed.split(","), key="k") == expanded.split()


@pytest.mark.parametrize(
    "typed", ["gpu-1-2", "10.0.0.5", "2001:4860::1", "1:2:3:4:5:6:7:8:80", "http://h/pod:1-2", "u:1-x@h:1", "h:port"]
)
def test_address_without_a_range_is_left_to_the_caller(typed):
    assert expand_ports([typed], key="k") == [typed]


def test_longest_range_is_accepted():
    assert len(expand_ports(["h:65472-65535"], key="k")) == 64


@pytest.mark.parametrize(("typed", "error"), MISTYPED)
def test_mistyped_range_is_rejected_with_an_example(typed, error):
    with pytest.raises(ConfigError, match=rf"router\.dns .*{error}.*8000-8007"):
        load(None, environ={"P2PKV_ROUTER_DNS": typed})


@pytest.mark.parametrize("typed", ["vllm", "vllm:8000", "vllm:8000-8007", "vllm:8000,8001,other:8000"])
def test_dns_settings_keep_their_text(typed):
    settings = load(None, environ={"P2PKV_ROUTER_DNS": typed, "P2PKV_ROUTER_PREFILL_DNS": typed}).router
    assert settings.dns == settings.prefill_dns == typed


def test_fleet_benchmark_takes_ranges():
    assert parse_engines(["a=h:1-2/v1 i:1,3"]) == {"a": ["http://h:1", "http://h:2", "http://i:1", "http://i:3"]}


def test_verify_finds_an_engine_in_two_ranges(capsys):
    with pytest.raises(SystemExit, match="2"):
        main(["verify", "--engines", "h:1-3,h:3-4"])
    assert "same engine twice" in capsys.readouterr().err
