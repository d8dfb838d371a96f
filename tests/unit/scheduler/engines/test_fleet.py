"""Tests of parsing engine metrics and URLs, and of discovering engines by DNS."""

from __future__ import annotations

import asyncio

import pytest

from p2pkv.errors import ConfigError
from p2pkv.scheduler.engines.client import EngineClient
from p2pkv.scheduler.engines.fleet import Fleet
from p2pkv.scheduler.engines.load import EngineLoad, read_load
from p2pkv.scheduler.engines.missing_ranks import GRACE_S


class UnreachableClient(EngineClient):
    """A client that cannot reach any engine."""

    async def get(self, url: str, authorization: str = "", *, within_s: float) -> bytes:
        raise TimeoutError


VLLM = """# HELP vllm:num_requests_running Number of requests in model execution batches.
# TYPE vllm:num_requests_running gauge
vllm:num_requests_running{engine="0",model_name="demo"} 3.0
vllm:num_requests_running{engine="1",model_name="demo"} 4.0
vllm:num_requests_waiting{engine="0",model_name="demo"} 1.0
vllm:generation_tokens_total{engine="0",model_name="demo"} 9.0
vllm:kv_cache_usage_perc{engine="0",model_name="demo"} 0.25
vllm:kv_cache_usage_perc{engine="1",model_name="demo"} 0.75
vllm:p2pkv_agent_node{engine="0",cache="a \\"b}",node="00ff000000000011",tenant="t"} 1.0
vllm:p2pkv_agent_node{engine="0",model_name="demo",node="00ff000000000022"} 0.0
"""


def test_vllm_metrics_are_summed_over_ranks() -> None:
    assert read_load(VLLM)._replace(ranks=()) == EngineLoad(
        1, 7, 0.75, node=0x00FF000000000011, cache='a "b}', tenant="t", generated=9, rank_numbers=(0, 1)
    )


def test_metrics_of_sglang_are_read() -> None:
    text = 'sglang:num_queue_reqs{model_name="m"} 2\nsglang:token_usage{model_name="m"} 0.5\n'
    assert read_load(text) == EngineLoad(waiting=2, kv_usage=0.5)


@pytest.mark.parametrize("value", ["NaN", "+Inf", "1e999", "-3", "e", ""])
def test_invalid_metric_values_are_skipped(value: str) -> None:
    assert read_load(f"vllm:num_requests_waiting {value}\nvllm:num_requests_running 2") == EngineLoad(running=2)


@pytest.mark.parametrize(
    "url", ["10.0.0.2:8000", "http://10.0.0.2:8000/", " http://10.0.0.2:8000", "http://10.0.0.2:8000/v1/"]
)
def test_common_url_spellings_are_accepted(url: str) -> None:
    assert Fleet([url], EngineClient()).all[0].url == "http://10.0.0.2:8000"


@pytest.mark.parametrize(
    "url",
    ["", "http://[::1", "http://u:secret@host:1", "ftp://host:1", "http://host:8000/v2", "host:port", "http://h:1=zz"],
)
def test_invalid_engine_url_is_rejected(url: str) -> None:
    with pytest.raises(ConfigError):
        Fleet([url], EngineClient())


def test_url_without_a_port_gets_the_default_and_is_deduplicated() -> None:
    assert [each.url for each in Fleet(["https://llm", "https://llm:443/v1"], EngineClient()).all] == [
        "https://llm:443"
    ]


def test_empty_fleet_is_rejected() -> None:
    with pytest.raises(ConfigError, match="no engine"):
        Fleet([], EngineClient())


async def test_prefill_name_decides_the_role_also_while_it_cannot_be_resolved(monkeypatch: pytest.MonkeyPatch) -> None:
    records = {"all": ["10.0.0.2", "10.0.0.3"], "prefill": ["10.0.0.3"]}

    async def look_up(name: str, port: int, **_: object) -> list[tuple[object, ...]]:
        if not records[name]:
            raise OSError(-2, "Name or service not known")
        return [(0, 0, 0, "", (address, port)) for address in records[name]]

    monkeypatch.setattr("p2pkv.scheduler.engines.fleet.DNS_INTERVAL_S", 0.01)
    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", look_up)
    async with UnreachableClient() as client, asyncio.timeout(10):
        fleet = Fleet([], client, dns="all:1", prefill_dns="prefill:1")
        fleet.start()
        while not fleet.all:
            await asyncio.sleep(0.001)
        records["prefill"] = []
        while "cannot resolve prefill" not in str(fleet.faults):
            await asyncio.sleep(0.001)
        assert {each.address: each.is_prefiller for each in fleet.all} == {"10.0.0.2:1": False, "10.0.0.3:1": True}
        await fleet.stop()


async def test_fleet_follows_the_dns_records(monkeypatch: pytest.MonkeyPatch) -> None:
    there = ["10.0.0.2", "fd00::2"]

    async def look_up(name: str, port: int, **_: object) -> list[tuple[object, ...]]:
        return [(0, 0, 0, "", (address, port)) for address in there]

    monkeypatch.setattr("p2pkv.scheduler.engines.fleet.DNS_INTERVAL_S", 0.01)
    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", look_up)
    async with UnreachableClient() as client:
        endpoints = Fleet(["http://10.0.0.9:1"], client, dns="vllm.llm.svc:8000")
        endpoints.start()

        async def wait_for_engines(*urls: str) -> None:
            async with asyncio.timeout(10):
                while {each.url for each in endpoints.all} != {"http://10.0.0.9:1", *urls}:
                    await asyncio.sleep(0.001)

        await wait_for_engines("http://10.0.0.2:8000", "http://[fd00::2]:8000")
        there[:] = ["10.0.0.3"]
        await wait_for_engines("http://10.0.0.3:8000")
        await endpoints.stop()


async def test_unreachable_engine_is_not_closed_by_unstreamed_requests():
    fleet = Fleet(["http://engine:8000"], UnreachableClient())
    [engine] = fleet.all
    engine.begin(0.0)
    engine.pace.begin(0.0, 100.0, streams=False)
    assert not engine.has_capacity(0.0)
    fleet.start()
    while not engine.asked:
        await asyncio.sleep(0)
    await fleet.stop()
    assert engine.has_capacity(0.0), "waiting requests must fail, instead of waiting until their timeout"


async def test_every_port_of_every_pod_is_an_engine(monkeypatch: pytest.MonkeyPatch) -> None:
    records = {"decode": ["10.0.0.2", "fd00::2"], "prefill": ["10.0.0.3"], "more": ["10.0.0.4"]}
    lookups: list[str] = []

    async def look_up(name: str, port: int, **_: object) -> list[tuple[object, ...]]:
        lookups.append(name)
        return [(0, 0, 0, "", (address, port)) for address in records[name]]

    monkeypatch.setattr("p2pkv.scheduler.engines.fleet.DNS_INTERVAL_S", 3600)
    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", look_up)
    async with UnreachableClient() as client, asyncio.timeout(10):
        fleet = Fleet([], client, dns="decode:1-2", prefill_dns="prefill:1,more:1,prefill:3")
        fleet.start()
        while not fleet.all:
            await asyncio.sleep(0.001)
        await fleet.stop()
    decoders = dict.fromkeys(["10.0.0.2:1", "10.0.0.2:2", "[fd00::2]:1", "[fd00::2]:2"], False)
    prefillers = dict.fromkeys(["10.0.0.3:1", "10.0.0.3:3", "10.0.0.4:1"], True)
    assert {each.address: each.is_prefiller for each in fleet.all} == decoders | prefillers
    assert lookups == list(records)


def test_missing_ranks_are_a_fault() -> None:
    fleet = Fleet(["10.0.0.2:8001"], EngineClient())
    fleet.all[0].load = EngineLoad(rank_numbers=(1,))
    for now in (0, GRACE_S):
        fleet.missing_ranks.update(fleet.all, now)
    assert "starting with rank 0" in str(fleet.faults)
