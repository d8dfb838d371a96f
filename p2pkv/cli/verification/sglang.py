"""Probes an SGLang server through its native API, which reports each request's cached tokens by tier."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from p2pkv.cli.verification import causes
from p2pkv.cli.verification.answers import Answer
from p2pkv.cli.verification.causes import Cause
from p2pkv.cli.verification.engine import LOGPROBS, Engine, Reply
from p2pkv.cli.verification.probes import Logprobs
from p2pkv.cli.verification.server import Server
from p2pkv.connectors.link.verify_reports import VerifyReport
from p2pkv.errors import InvalidArgument

STORAGE: Final = "P2PKVStorage"
LINKER: Final = "P2PKVLinker"
REDACTED: Final = "<redacted>"
"""What SGLang 1.0 shows in place of a connector's configuration."""
ANY_METRIC: Final = "sglang:max_total_num_tokens"
"""A gauge that every server with ``--enable-metrics`` has."""


class _Settings(msgspec.Struct):
    page_size: int
    max_req_input_len: int | None = None
    disaggregation_mode: str = "null"
    hicache_write_policy: str = "write_through"
    hicache_storage_backend: str | None = None
    hicache_storage_backend_extra_config: object = None
    enable_unified_cache_external_linker: bool = False
    unified_cache_external_linker_backend: str | None = None
    unified_cache_external_linker_config: object = None


class _CachedTokens(msgspec.Struct):
    device: int = 0
    host: int = 0
    storage: int | None = None
    storage_backend: str | None = None


class _Meta(msgspec.Struct):
    output_top_logprobs: tuple[list[tuple[float | None, int, str | None]]]
    cached_tokens_details: _CachedTokens | None = None


class _Generation(msgspec.Struct):
    meta_info: _Meta

    @property
    def finite(self) -> Logprobs:
        return {str(token): value for value, token, _ in self.meta_info.output_top_logprobs[0] if value is not None}


class SglangEngine(Engine):
    """An SGLang server, with p2pkv as its HiCache storage backend or as its linker."""

    def __init__(self, server: Server, model: str = "") -> None:
        super().__init__(server, model)
        settings = server.call("/server_info", _Settings)
        if settings.disaggregation_mode != "null":
            hint = "Verify two servers without --disaggregation-mode on the same nodes."
            raise InvalidArgument("the server answers no request without its counterpart", url=self.url, hint=hint)
        self.context_tokens = settings.max_req_input_len or self.context_tokens
        self._settings = settings
        names_linker = self._may_be_loaded(
            LINKER, settings.unified_cache_external_linker_backend, settings.unified_cache_external_linker_config
        )
        self._names_storage = self._may_be_loaded(
            STORAGE, settings.hicache_storage_backend, settings.hicache_storage_backend_extra_config
        )
        self._has_linker = settings.enable_unified_cache_external_linker and names_linker

    def _may_be_loaded(self, class_name: str, backend: str | None, config: object) -> bool:
        """Return whether a connector's settings name a class. If they are hidden, only the metrics can rule it out."""
        if config != REDACTED or backend != "dynamic":
            return class_name in str(config)
        metrics = self.metrics()
        return metrics.has(causes.SGLANG_LAYOUT) or not metrics.has(ANY_METRIC)

    def problem(self, answer: Answer) -> Cause | None:
        """Return the reason why this server cannot share with any other, if there is one."""
        metrics = answer.after
        if not (self._has_linker or self._names_storage or metrics.has(causes.SGLANG_LAYOUT)):
            return Cause("no-connector", f"{self.url} has no p2pkv connector", "Add the options in docs/sglang.md.")
        if metrics.has(causes.SGLANG_LAYOUT) and not metrics.total(causes.SGLANG_LAYOUT):
            return causes.sharing_disabled(self.url)
        if metrics.has(causes.SGLANG_LAYOUT) and not answer.node:
            return causes.no_agent(self.url)
        policy = self._settings.hicache_write_policy
        if not self._has_linker and policy != "write_through":
            text = f"{self.url} does not store a prompt on its first use, because its write policy is {policy}"
            return Cause("inconclusive", text, "Use the linker, or --hicache-write-policy write_through.")
        return None

    def _generate(self, prompts: Sequence[list[int]], salt: str) -> Reply:
        body = {
            "input_ids": prompts,
            "cache_salt": salt,
            "lora_path": self.model if self.is_adapter else None,
            "routed_dp_rank": 0,
            "sampling_params": {"max_new_tokens": 1, "temperature": 0, "ignore_eos": True},
            "return_logprob": True,
            "top_logprobs_num": LOGPROBS[0],
            # SGLang checks these against the vocabulary, but passes an invalid prompt on to the model.
            "token_ids_logprob": [max(map(max, prompts))],
        }
        generations = self._server.call("/generate", list[_Generation], body)
        report = self._report(generations[0].meta_info) if generations else None
        return Reply([generation.finite for generation in generations], report)

    def _report(self, meta: _Meta) -> VerifyReport:
        cached = meta.cached_tokens_details or _CachedTokens()
        stored_tokens = cached.storage or 0
        if self._has_linker:  # it takes the place of the host tier
            return VerifyReport(cached.device, cached.host + stored_tokens, self._settings.page_size, {})
        loaded_tokens = stored_tokens if cached.storage_backend == STORAGE else 0
        return VerifyReport(cached.device + cached.host, loaded_tokens, self._settings.page_size, {})
