"""Waits for the late saves of a stopping engine's other shards. Runs on the scheduler thread, after the last step.

vLLM does not notice when the workers of another host exit, as they do if all hosts get the stop signal together. The
scheduler therefore polls with short calls. A worker that it cannot reach saves its shard while it shuts down.
"""

from __future__ import annotations

import time

from p2pkv.connectors.pages.attached import log
from p2pkv.connectors.pages.save_wait import HUNG_S, STOP_S
from p2pkv.connectors.vllm.common.workers import EngineWorkers
from p2pkv.connectors.vllm.paged import rpc
from p2pkv.connectors.vllm.paged.internals import EngineCore
from p2pkv.connectors.vllm.paged.relay import RelayedPool


def finish_all_shards(pool: RelayedPool, core: EngineCore, workers: EngineWorkers) -> None:
    """Have all shards saved at the same time, and wait for a bounded time until they are."""
    deadline = time.monotonic() + STOP_S
    pool.begin_stop()
    # Steps are still in flight only after an error, and may never end.
    can_ask_workers = pool.has_saved_late and not core.has_steps_in_flight
    is_pending = can_ask_workers and _are_saves_pending(pool, workers)
    pool.finish_saves(has_lost_workers=lambda: core.has_failed)
    while is_pending and time.monotonic() < deadline:
        is_pending = _are_saves_pending(pool, workers)


def _are_saves_pending(pool: RelayedPool, workers: EngineWorkers) -> bool:
    try:
        return not all(workers.call_after_last_step(rpc.poll_stop, pool.take_stop_order() or [], timeout_s=HUNG_S))
    except Exception as error:  # vLLM may raise any type
        log.warning("p2pkv: a worker does not answer, so the engine does not wait for other shards' saves: %r", error)
        return False
