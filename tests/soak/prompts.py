"""Continuous request load through the routers. An answer is correct if it equals the one that was computed in full."""

from __future__ import annotations

import http.client
import json
import random
import secrets
import threading
import time
from collections import Counter, deque

from p2pkv.launch.child import ProcessFailed
from p2pkv_benchmarks.replicas.completions import SUFFIX_TOKENS, complete, prompt_of
from p2pkv_benchmarks.replicas.engine import CHUNK_TOKENS
from tests.e2e.completions import ask as ask_engine
from tests.router.process import ask
from tests.soak.cell import Cell

THREADS = 2
PAUSE_S = 0.2
KNOWN = 20
"""Number of prompts that are repeated: more than the engines cache themselves, fewer than the tiers hold."""
NEW = 0.1
NEXT_TURN = 0.1
"""The share of requests that continue a known prompt and its answer, which supersedes a checkpoint."""
TURN_TOKENS = 100
PROMPT_TOKENS_MAX = 1_500
CHUNKS_MAX = 4
ANSWER_TOKENS = 8
HUNG_S = 120.0
"""Seconds after which a request counts as hung. Two prompts take up to 20 s, and a stopped agent adds 15 s."""
TIE = 1e-3
"""Tokens whose log probabilities differ by less than this can swap order between batches due to rounding."""
FAILURES = (OSError, http.client.HTTPException, ProcessFailed, ValueError)


class Prompts:
    """Sends requests from background threads between :meth:`start` and :meth:`stop`."""

    def __init__(self, cell: Cell, seed: int) -> None:
        self._cell = cell
        self._counts: Counter[str] = Counter()
        self._known: deque[tuple[list[int], list[int]]] = deque(maxlen=KNOWN)
        self._lock = threading.Lock()
        self._stopping = threading.Event()
        rngs = [random.Random(f"{seed} prompts {i}") for i in range(THREADS)]
        self._threads = [threading.Thread(target=self._work, args=(rng,), daemon=True) for rng in rngs]

    def counts(self) -> Counter[str]:
        """Return request counts by outcome, and answer counts by router."""
        with self._lock:
            return self._counts.copy()

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def stop(self, wait_s: float = HUNG_S) -> None:
        """Stop sending requests. A request that does not finish within ``wait_s`` counts as hung."""
        self._stopping.set()
        until = time.monotonic() + wait_s
        for thread in self._threads:
            thread.join(max(0.0, until - time.monotonic()))
            if wait_s and thread.is_alive():
                self._count("hung", "a request did not finish")

    def _count(self, what: str, complaint: str = "") -> None:
        with self._lock:
            self._counts[what] += 1
        if complaint:
            self._cell.progress(complaint)

    def _work(self, rng: random.Random) -> None:
        request = self._ask_engine if self._cell.has_engines else self._ask_stand_in
        while not self._stopping.wait(PAUSE_S):
            name, url = rng.choice(list(self._cell.routers.items()))
            began = time.monotonic()
            try:
                request(url, rng)
                self._count(f"answers of {name}")
            except Exception as error:  # count every error: a dead thread would stop the load without failing the run
                if isinstance(error, FAILURES) and self._cell.may_have_failed(name, began):
                    self._count("broken off")
                else:
                    self._count("failed", f"a request through {name} failed: {error!r}")
            if (took_s := time.monotonic() - began) > HUNG_S:
                self._count("hung", f"a request through {name} took {took_s:.0f} s")

    def _ask_stand_in(self, url: str, rng: random.Random) -> None:
        prompt = _new_prompt(rng)
        status, body, _ = ask(f"{url}/v1/completions", {"model": "m", "prompt": prompt})
        if status != 200:
            raise ProcessFailed(f"the router answered {status}: {body!r}")
        self._count("compared")
        if json.loads(body)["got"] != len(prompt):
            self._count("wrong", f"received the response to another request: {body!r}")

    def _ask_engine(self, url: str, rng: random.Random) -> None:
        with self._lock:
            is_new = len(self._known) < THREADS or rng.random() < NEW
            prompt, right = (_new_prompt(rng), []) if is_new else rng.choice(self._known)
        if not is_new and len(prompt) < PROMPT_TOKENS_MAX and rng.random() < NEXT_TURN:
            prompt, right = self._next_turn(url, prompt + right, rng)
        answer = complete(url, prompt, max_tokens=ANSWER_TOKENS)
        if len(answer.tokens) != ANSWER_TOKENS or not answer.prompt_tokens:
            raise ProcessFailed(f"the answer was truncated after {len(answer.tokens)} tokens")
        if is_new:
            if not answer.cached_tokens:  # otherwise the router retried, and the answer may be from a cache
                with self._lock:
                    self._known.append((prompt, answer.tokens))
            return
        self._count("compared")
        if answer.tokens == right:
            return
        at = next(i for i in range(ANSWER_TOKENS) if answer.tokens[i] != right[i])
        detail = f"{answer.tokens} instead of {right}, {answer.cached_tokens} of {len(prompt)} tokens cached"
        if self._is_tie(prompt + right[:at], right[at], answer.tokens[at]):
            self._count("ties", f"two tokens are equally likely: {detail}")
        else:
            self._count("wrong", f"WRONG ANSWER: {detail}")

    def _next_turn(self, url: str, history: list[int], rng: random.Random) -> tuple[list[int], list[int]]:
        """Return a conversation's next prompt and its right answer, which a new salt keeps from using any cache."""
        prompt = history + prompt_of(rng.getrandbits(64), TURN_TOKENS)
        right = complete(url, prompt, max_tokens=ANSWER_TOKENS, salt=secrets.token_hex(8)).tokens
        if len(right) != ANSWER_TOKENS:
            raise ProcessFailed(f"the answer was truncated after {len(right)} tokens")
        with self._lock:
            self._known.append((prompt, right))
        return prompt, right

    def _is_tie(self, prompt: list[int], one: int, other: int) -> bool:
        """Return whether two tokens tie as the most likely next token when the prompt is fully recomputed."""
        body = {"prompt": prompt, "max_tokens": 1, "logprobs": 2, "return_tokens_as_token_ids": True}
        try:
            answer, _, _ = ask_engine(self._cell.routers["router 0"], body | {"cache_salt": secrets.token_hex(8)})
            likeliest = answer["choices"][0]["logprobs"]["top_logprobs"][0]
            self._cell.progress(f"after recomputing, the most likely tokens are {likeliest}")
            return abs(likeliest[f"token_id:{one}"] - likeliest[f"token_id:{other}"]) < TIE
        except (*FAILURES, LookupError, TypeError) as error:
            self._cell.progress(f"cannot check for a tie: {error!r}")
            return False


def _new_prompt(rng: random.Random) -> list[int]:
    return prompt_of(rng.getrandbits(64), rng.randint(1, CHUNKS_MAX) * CHUNK_TOKENS + SUFFIX_TOKENS)
