"""An engine's answer to a prompt, with the evidence of where its KV came from."""

from __future__ import annotations

from typing import Final, NamedTuple

from prometheus_client.parser import text_string_to_metric_families

from p2pkv.cli.verification.probes import Logprobs
from p2pkv.connectors.link.verify_reports import VerifyReport

PREFIXES: Final = ("vllm:", "sglang:p2pkv_", "sglang:max_total_num_tokens")


class Metrics:
    """The metrics of a server's first data-parallel rank."""

    def __init__(self, text: str = "") -> None:
        families = text_string_to_metric_families(text)
        samples = [each for family in families for each in family.samples if each.name.startswith(PREFIXES)]
        ranks = {rank for each in samples if (rank := each.labels.get("engine", "")).isdecimal()}
        first = min(ranks, key=int, default="")
        self._samples = [each for each in samples if each.labels.get("engine", first) in (first, "")]
        self.data_parallel = len(ranks) > 1

    def has(self, prefix: str) -> bool:
        """Return whether the name of any series starts with ``prefix``."""
        return any(each.name.startswith(prefix) for each in self._samples)

    def total(self, name: str, **labels: str) -> float:
        """Return the sum of the series that have the given labels."""
        return sum(each.value for each in self._samples if each.name == name and labels.items() <= each.labels.items())

    def label(self, name: str, label: str) -> str:
        """Return a label of a gauge's nonzero series, or "" if there is none."""
        return next((each.labels.get(label, "") for each in self._samples if each.name == name and each.value), "")


class Answer(NamedTuple):
    """An engine's answer to one prompt, and its metrics before and after."""

    logprobs: Logprobs
    ttft_s: float
    report: VerifyReport | None
    usage_cached_tokens: int | None
    prompt_tokens: int
    before: Metrics
    after: Metrics

    def increase(self, name: str, **labels: str) -> int:
        """Return by how much a counter rose during the request. Other requests count too."""
        return round(self.after.total(name, **labels) - self.before.total(name, **labels))

    def agent_label(self, label: str) -> str:
        """Return a label of the gauge that names the engine's agent, or "" if there is none."""
        return self.after.label("vllm:p2pkv_agent_node", label) or self.after.label("sglang:p2pkv_agent_node", label)

    @property
    def node(self) -> str:
        """The node ID of the engine's agent, or "" if it is unknown."""
        return (self.report.node if self.report else "") or self.agent_label("node")

    @property
    def miss_causes(self) -> tuple[str, ...]:
        """The connector's reasons for computing tokens of this prompt, if it reports them."""
        return self.report.miss_causes if self.report else ()

    @property
    def cached_tokens(self) -> tuple[int, int] | None:
        """The tokens that came from the engine's own prefix cache and those that it loaded, or None if unknown."""
        if self.report is not None:
            return self.report.local_tokens, self.report.loaded_tokens
        # vLLM's own OffloadingConnector sends no report.
        local, loaded = (
            self.increase("vllm:prompt_tokens_by_source_total", source=source)
            for source in ("local_cache_hit", "external_kv_transfer")
        )
        counted = self.increase("vllm:prompt_tokens_total")
        if counted == self.prompt_tokens or (counted > self.prompt_tokens and not local and not loaded):
            return local, loaded
        if (cached := self.usage_cached_tokens) is not None:
            return (cached, 0) if counted > self.prompt_tokens and not loaded else (0, cached)
        return None
