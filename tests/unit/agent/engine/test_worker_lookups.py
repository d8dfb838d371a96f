"""The lookups that an engine's workers send before they load blocks of another shard."""

import asyncio
import contextlib
import time

from p2pkv.wire.engine import MatchKeys
from tests.cluster.agents import eventually
from tests.pages.engine import LAYOUT, Engine
from tests.unit.agent.nodes import PATIENCE_S


async def test_workers_count_as_one_engine_and_leave_the_remembered_prefill_rate(start, monkeypatch):
    node = await start()
    service, engines = node.plane.service, []
    match = service.match

    def recording(chain, *, engine, **arguments):
        engines.append(engine)
        return match(chain, engine=engine, **arguments)

    def look_up():
        query = MatchKeys(LAYOUT.namespace, [bytes(32)], False, prefill_us=1000, for_peer=True)
        with contextlib.closing(Engine(str(node.config.socket_path), ranks=2, direct=False)) as engine:
            eventually(lambda: engine.pool.connection and all(each.node for each in engine.workers), PATIENCE_S)
            for worker in engine.workers:
                assert worker.match(LAYOUT, query, time.monotonic() + PATIENCE_S) is not None

    monkeypatch.setattr(service, "match", recording)
    await asyncio.to_thread(look_up)
    first, second = engines
    assert first == second
    assert not service.prefill_rates
