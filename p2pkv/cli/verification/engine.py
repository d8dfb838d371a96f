"""What ``p2pkv verify`` needs from each kind of engine: its model, its metrics, and completions of one token."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Final, NamedTuple

from p2pkv.cli.verification.answers import Answer, Metrics
from p2pkv.cli.verification.causes import Cause
from p2pkv.cli.verification.probes import Logprobs
from p2pkv.cli.verification.server import URL_HINT, Server
from p2pkv.connectors.link.verify_reports import VerifyReport
from p2pkv.errors import InvalidArgument, Unavailable

LOGPROBS: Final = (20, 5, 1)
"""Numbers of log probabilities to try, starting with the default of vLLM's ``--max-logprobs``."""
PROMPTS_AT_ONCE: Final = 16


class Reply(NamedTuple):
    """The response to a batch of prompts. The cached tokens are meaningful only for a batch of one."""

    logprobs: list[Logprobs]
    report: VerifyReport | None
    usage_cached_tokens: int | None = None


class Engine(ABC):
    """An engine with its own KV cache. The constructor and the methods raise the errors of :class:`Server`.

    Args:
        model: the name of a served model or adapter, or "" for the base model.
    """

    vocabulary_error = "vocab"
    """A part of the error for a token that the model does not have."""
    hands_over = False
    """Whether a decode worker receives the engine's KV, and may share it in the engine's place."""

    def __init__(self, server: Server, model: str = "") -> None:
        served = server.model(model)
        self.url = server.url
        self.model = served.id
        self.is_adapter = bool(served.parent)
        self.context_tokens = served.context_window or server.model().max_model_len
        self._server = server

    def metrics(self) -> Metrics:
        """Return the engine's metrics, which are empty if it does not expose any."""
        try:
            return Metrics(self._server.send("/metrics").decode())
        except (InvalidArgument, ValueError):
            return Metrics()

    def complete(self, prompt: list[int], salt: str) -> Answer:
        """Generate and time one token."""
        before = self.metrics()
        started = time.monotonic()
        [logprobs], report, cached_tokens = self._generate_all([prompt], salt)
        ttft_s = time.monotonic() - started
        return Answer(logprobs, ttft_s, report, cached_tokens, len(prompt), before, self.metrics())

    def probe(self, prompts: Sequence[list[int]], salt: str, at_once: int = PROMPTS_AT_ONCE) -> list[Logprobs]:
        """Return the log probabilities of each prompt's next token."""
        batches = [prompts[at : at + at_once] for at in range(0, len(prompts), at_once)]
        return [logprobs for batch in batches for logprobs in self._generate_all(batch, salt).logprobs]

    @abstractmethod
    def problem(self, answer: Answer) -> Cause | None:
        """Return the reason why this engine cannot share with any other, if there is one."""

    @abstractmethod
    def _generate(self, prompts: Sequence[list[int]], salt: str) -> Reply:
        """Request one token for each prompt."""

    def _generate_all(self, prompts: Sequence[list[int]], salt: str) -> Reply:
        reply = self._generate(prompts, salt)
        if len(reply.logprobs) != len(prompts):
            raise Unavailable("the engine did not answer every prompt", url=self.url, hint=URL_HINT)
        return reply
