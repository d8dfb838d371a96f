"""The order in which a worker starts its loads."""

from functools import partial
from types import SimpleNamespace

from p2pkv.connectors.vllm.paged.load_queue import LOADS, THREADS, LoadQueue


def make_queue():
    """Return a queue, and the list of the tasks that it has started. The test runs them."""
    started = []
    return LoadQueue(SimpleNamespace(submit=lambda *task: started.append(partial(*task)))), started


def test_waiting_loads_start_by_priority_and_then_by_arrival():
    (queue, started), order = make_queue(), []
    for name, priority in [("first", 0)] * LOADS + [("c", 9), ("a", 1), ("b", 1)]:
        queue.submit(priority, partial(order.append, name))
    assert len(started) == LOADS
    for task in started:
        task()
    assert order[LOADS:] == ["a", "b", "c"]


def test_more_urgent_loads_start_at_once_up_to_the_thread_limit():
    queue, started = make_queue()
    for priority in range(0, -3 * THREADS, -1):
        queue.submit(priority, bool)
    assert len(started) == THREADS


def test_failed_load_reports_its_error_and_frees_its_thread():
    queue, started = make_queue()
    results = [queue.submit(0, lambda: 1 / 0) for _ in range(LOADS + 1)]
    for task in started:
        task()
    assert all(isinstance(each.exception(0), ZeroDivisionError) for each in results)
