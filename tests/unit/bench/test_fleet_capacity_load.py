"""The capacity scenarios' client and command, against a server that the test scripts."""

import asyncio
import json
import sys
from subprocess import PIPE
from xml.etree import ElementTree

import pytest

from p2pkv.bench.fleet.capacity.load import Load, Signals
from p2pkv.bench.fleet.capacity.profile import AGENTIC
from p2pkv.bench.fleet.capacity.regimes import Timing
from p2pkv.bench.fleet.capacity.users import Population
from p2pkv.bench.fleet.client import Frontend
from p2pkv.bench.fleet.points import Point
from p2pkv.bench.fleet.replay import WrongOutput
from p2pkv.bench.fleet.sizing import Sizing
from tests.unit.bench import scripted_engine

SIZING = Sizing(prompt_tokens=400, host_tokens=2_000, gpus=2, ttft_s=0.1, decode_per_s=1_000.0, window_s=0.5)
TIMING = Timing(settle_s=0.1, window_s=0.5, recovery_s=0.1, drain_s=0.5)
SCHEDULE = Timing(settle_s=0.05, window_s=0.2, recovery_s=0.1, drain_s=60.0, is_scheduled=True)


@pytest.fixture
async def engine():
    async with scripted_engine.serve() as scripted:
        yield scripted


@pytest.fixture
async def load(engine):
    warm = Load(Frontend([engine.url], "m"), Population(AGENTIC, SIZING, "1"), SIZING, "a", paced=True)
    await warm.resize(6, 4_000)
    return warm


async def test_caches_are_filled_once_and_sessions_continue(engine, load):
    assert sum(map(len, engine.prompts)) > 4_000 > 2 * load.open_tokens
    sent = len(engine.prompts)
    await load.resize(8, 4_000)
    assert len(engine.prompts) == sent + 2 * 2


async def test_a_schedule_gives_a_slow_fleet_the_same_requests_and_each_hits_its_answer(engine):
    population = Population(AGENTIC, SIZING, "1")
    windows = []
    for engine.delay_s in (0, 0.1):
        scheduled = Load(Frontend([engine.url], "m"), population, SIZING, "a", paced=True)
        await scheduled.resize(2, 0)
        windows.append(await scheduled.play(Signals(), SCHEDULE))
        engine.prompts = [b""]
    fast, slow = ([(each.prompt_tokens, each.answer_tokens) for each in window.requests] for window in windows)
    assert sorted(fast) == sorted(slow)
    assert any(answer_tokens for _, answer_tokens in fast)
    usual = {"system": "a", "scenario": "counts", "run": 1, "sessions": 2, "window_s": 1, "cycle_s": 1, "fill": 1}
    assert Point(requests=windows[1].requests, block_tokens=1, **usual).recomputed_percent == 0


async def test_a_request_that_never_ends_counts_as_failed(engine, load):
    engine.fault = "hangs"
    window = await load.play(Signals(), TIMING)
    assert {request.decode_s for request in window.requests} == {None}
    assert window.first_error == "the request did not finish"


async def test_a_refusal_is_told_from_other_failures(engine, load):
    engine.fault = "refuses"
    window = await load.play(Signals(), SCHEDULE)
    assert {(request.decode_s, request.is_refused) for request in window.requests} == {(None, True)}


async def test_a_wrong_output_ends_a_point_and_releases_its_observer(engine, load):
    engine.fault = "wrong"
    signals = Signals()
    signals.changing.set()
    with pytest.raises(WrongOutput):
        await load.play(signals, TIMING)
    assert signals.started.is_set() and signals.ended.is_set()


@pytest.mark.long
async def test_the_command_measures_engines_and_resumes(engine, tmp_path):
    async def bench(*more):
        flags = "--scenario capacity --gpus 2 --prompt-tokens 400 --window 2 --ttft 600 --sessions 8 --resume --json"
        command = ["-m", "p2pkv.cli", "bench", "fleet", f"--engines=a={engine.url}", "--out", tmp_path, *flags.split()]
        process = await asyncio.create_subprocess_exec(sys.executable, *command, *more, stdout=PIPE, stderr=PIPE)
        output, error = await process.communicate()
        return json.loads(output or error)

    point, capacity = (await bench())["rows"]
    assert (point["failed"], point["recomputed_percent"]) == (0, 0)
    assert (capacity["sessions"], capacity["sessions_per_gpu"]) == (8, 4)
    assert ElementTree.parse(tmp_path / "capacity.svg").findall(".//{*}circle")
    sent = len(engine.prompts)
    assert (await bench())["rows"] == [point, capacity]
    assert "other workloads" in str(await bench("--gpus=4"))
    assert len(engine.prompts) == sent
