"""How an engine's load counts requests that have several sequences."""

from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.engines.load import EngineLoad, Prefills


def engine_with_a_request(waiting=0):
    engine = Endpoint("http://engine")
    engine.begin(0.0)
    engine.take(EngineLoad(waiting=waiting, running=1), 0.0)
    return engine


def test_batch_fills_an_engine_that_has_a_queue_only_until_it_ends():
    engine = engine_with_a_request(waiting=1)
    engine.begin(0.1, 32)
    assert not engine.has_capacity(0.1)
    assert engine.backlog_requests == 33
    engine.end(32)
    assert engine.has_capacity(0.2)


def test_batch_does_not_close_an_engine_without_a_queue():
    engine = engine_with_a_request()
    engine.begin(0.1, 64)
    assert engine.has_capacity(0.1)


def test_open_batch_hides_other_clients_only_until_the_engine_has_finished_as_many_sequences():
    engine = engine_with_a_request()
    engine.begin(0.1, 256)
    crowded = []
    for finished in range(0, 500, 100):
        engine.take(EngineLoad(waiting=40, running=300, prefills=Prefills(finished)), 1.0 + finished)
        crowded.append(engine.crowded)
    assert crowded == [False, False, False, False, True]


def test_batch_that_an_idle_engine_has_finished_hides_no_other_clients():
    engine = engine_with_a_request()
    engine.begin(0.1, 256)
    for now in 1.0, 2.0:
        engine.take(EngineLoad(running=2), now)
    engine.take(EngineLoad(waiting=40, running=20), 3.0)
    assert engine.crowded
