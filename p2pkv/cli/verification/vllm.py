"""Probes a vLLM server through its completions API."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from p2pkv.cli.verification import causes
from p2pkv.cli.verification.answers import Answer
from p2pkv.cli.verification.causes import Cause
from p2pkv.cli.verification.engine import LOGPROBS, Engine, Reply
from p2pkv.cli.verification.probes import Logprobs
from p2pkv.cli.verification.server import Server
from p2pkv.connectors.link.verify_reports import VerifyReport
from p2pkv.errors import InvalidArgument


class _TopLogprobs(msgspec.Struct):
    top_logprobs: tuple[dict[str, float | None]]  # NaN arrives as null


class Choice(msgspec.Struct):
    """The completion of one prompt."""

    logprobs: _TopLogprobs

    @property
    def finite(self) -> Logprobs:
        """The finite log probabilities of the first token."""
        return {token: value for token, value in self.logprobs.top_logprobs[0].items() if value is not None}


class _Details(msgspec.Struct):
    cached_tokens: int | None = None


class _Usage(msgspec.Struct):
    prompt_tokens_details: _Details | None = None


class Transfer(msgspec.Struct):
    """The ``kv_transfer_params`` of a response."""

    p2pkv: VerifyReport | None = None


class _Completion(msgspec.Struct):
    choices: list[Choice]
    usage: _Usage
    kv_transfer_params: Transfer | None = None


def completion_request(model: str, prompts: Sequence[list[int]], logprobs: int) -> dict[str, object]:
    """Return a request for the most likely next tokens of each prompt."""
    return {
        "model": model, "prompt": prompts, "max_tokens": 1, "temperature": 0, "ignore_eos": True,
        "logprobs": logprobs, "return_tokens_as_token_ids": True,
    }  # fmt: skip


class VllmEngine(Engine):
    """A vLLM server."""

    def __init__(self, server: Server, model: str = "") -> None:
        super().__init__(server, model)
        self._logprobs = list(LOGPROBS)
        # Each rank has its own prefix cache, and probes must reach the one that loaded.
        if self.metrics().data_parallel:
            server.headers["X-data-parallel-rank"] = "0"

    def problem(self, answer: Answer) -> Cause | None:
        """Return the reason why this server cannot share with any other, if there is one."""
        return causes.of_engine(self.url, answer)

    def _generate(self, prompts: Sequence[list[int]], salt: str) -> Reply:
        body = completion_request(self.model, prompts, self._logprobs[0]) | {"cache_salt": salt}
        try:
            response = self._server.call("/v1/completions", _Completion, body)
        except InvalidArgument as error:
            if "logprobs" not in error.problem or len(self._logprobs) == 1:
                raise
            del self._logprobs[0]
            return self._generate(prompts, salt)
        transfer = response.kv_transfer_params or Transfer()
        details = response.usage.prompt_tokens_details or _Details()
        return Reply([choice.finite for choice in response.choices], transfer.p2pkv, details.cached_tokens)
