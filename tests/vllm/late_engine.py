"""Prompts and engine parts for the tests of late saves."""

import itertools
import random
from types import SimpleNamespace

from vllm.v1.engine.core import EngineCoreProc, EngineShutdownState

from tests.vllm.engine import BLOCK_TOKENS

TAIL_TOKENS = 5
PROMPT_BLOCKS = 10
NO_LOOKUP = {"extra_args": {"kv_transfer_params": {"max_load_tokens": 0}}}
_seeds = itertools.count()


def new_prompt(blocks=PROMPT_BLOCKS):
    return random.Random(next(_seeds)).choices(range(2, 128), k=blocks * BLOCK_TOKENS + TAIL_TOKENS)


def side_of(engine):
    return engine.scheduler.connector._scheduler


def fill(engine, count):
    """Compute new prompts one after another, and return them."""
    prompts = [new_prompt() for _ in range(count)]
    for prompt in prompts:
        engine.computes(prompt)
    return prompts


class EngineLoop:
    """Has the methods with which the loop of vLLM's engine core handles a stop signal."""

    shutdown_state = EngineShutdownState.RUNNING
    vllm_config = SimpleNamespace(shutdown_timeout=25)
    engines_running = False
    batch_queue = None
    _handle_shutdown = EngineCoreProc._handle_shutdown
    has_work = EngineCoreProc.has_work
    is_running = EngineCoreProc.is_running
