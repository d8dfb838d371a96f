"""Measures a running request's time per output token on a real SGLang server, while another request waits for p2pkv.

``python -m tests.conformance.sglang_tpot [VERSION]`` needs the environments of ``make test-conformance``. The model is
tiny, so its steps are short, and any time on the scheduler's thread weighs more than it would on a GPU.
"""

import contextlib
import itertools
import json
import statistics
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import requests

from p2pkv.testing import Cell
from p2pkv_benchmarks.replicas.completions import prompt_of
from tests.conformance.replicas.sglang_server import LINKER, NEWEST, TIMEOUT_S, SGLangServer, write_model

ROUNDS = 9
HIT_TOKENS = 1_984
WARM_UP_TOKENS = 20
TIMED_TOKENS = 80
"""They must take less than the default ``deadline_ms``, after which the waiting request would be computed."""
CASES = ("alone", "peer hangs", "agent hangs")


def time_tokens(server, clients, waiting_prompt):
    """Return the seconds between a request's tokens. At the first of them, send ``waiting_prompt``, if there is one."""
    sampling = {"temperature": 0, "max_new_tokens": WARM_UP_TOKENS + TIMED_TOKENS + 1, "ignore_eos": True}
    body = {"input_ids": [5, 6, 7], "sampling_params": sampling, "stream": True}
    arrivals = []
    waiting = None
    with requests.post(f"{server.url}/generate", json=body, stream=True, timeout=TIMEOUT_S) as response:
        for line in response.iter_lines(chunk_size=None):
            if not line.startswith(b"data: {"):
                continue
            arrivals.append(time.perf_counter())
            if waiting_prompt and len(arrivals) == WARM_UP_TOKENS:
                waiting = clients.submit(server.generate, waiting_prompt, 1)
    assert waiting is None or not waiting.done(), "the second request did not wait throughout"
    timed = arrivals[WARM_UP_TOKENS - 1 :][: TIMED_TOKENS + 1]
    return [later - earlier for earlier, later in itertools.pairwise(timed)], waiting


def measure(cell, holder, reader, clients, case, seed):
    """Return the mean and the longest time per token of one round, in seconds."""
    prompt = prompt_of(seed, HIT_TOKENS + 8)
    holder.generate(prompt, 1)
    for server in (holder, reader):
        server.post("/flush_cache?timeout=60")  # waits for the offloads
    cell.wait_for_gossip()
    hung_agent = {"peer hangs": cell.a, "agent hangs": cell.b}.get(case)
    with cell.stopped(hung_agent) if hung_agent else contextlib.nullcontext():
        seconds, waiting = time_tokens(reader, clients, prompt if hung_agent else None)
    if waiting is not None:
        waiting.result()
    return statistics.mean(seconds), max(seconds)


def main(version=NEWEST):
    samples = {case: [] for case in CASES}
    with contextlib.ExitStack() as exits:
        folder = Path(exits.enter_context(tempfile.TemporaryDirectory()))
        cell = exits.enter_context(Cell())
        clients = exits.enter_context(ThreadPoolExecutor(1))
        model = write_model(folder / "model")
        holder, reader = [
            exits.enter_context(SGLangServer(model, folder / name, *LINKER, socket=agent.socket, version=version))
            for name, agent in (("a.log", cell.a), ("b.log", cell.b))
        ]
        holder.ready()
        reader.ready()
        time_tokens(reader, clients, None)
        for seed, case in enumerate(CASES * ROUNDS):
            samples[case].append(measure(cell, holder, reader, clients, case, seed))
    for case, rounds in samples.items():
        tpot_ms, longest_ms = (round(1e3 * statistics.median(column), 2) for column in zip(*rounds, strict=True))
        print(json.dumps({"sglang": version, "case": case, "tpot_ms": tpot_ms, "longest_ms": longest_ms}))


if __name__ == "__main__":
    main(*sys.argv[1:])
