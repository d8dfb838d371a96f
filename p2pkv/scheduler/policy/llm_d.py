"""Lists which of llm-d's plugin types the router implements, ignores or rejects.

An unimplemented type is ignored if it only expresses a preference, supplies data, or queues or sheds requests. An
unimplemented type is rejected if it restricts which engines may serve a request. Ignoring such a plugin would send
requests to engines that the operator has excluded.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec

from p2pkv.errors import ConfigError
from p2pkv.scheduler import plugins
from p2pkv.scheduler.policy import llm_d_plugins as own
from p2pkv.scheduler.policy.config_file import Plugin

IMPLEMENTED: Final[dict[str, Callable[[], Any] | type[own.Parameters]]] = {
    "prefix-cache-scorer": own.PrefixCacheScorer,
    "precise-prefix-cache-scorer": own.PrefixCacheScorer,
    "queue-scorer": plugins.QueueDepth,
    "load-aware-scorer": own.LoadAwareScorer,
    "running-requests-size-scorer": own.RunningRequestsScorer,
    "active-request-scorer": own.ActiveRequestScorer,
    "token-load-scorer": own.TokenLoadScorer,
    "kv-cache-utilization-scorer": plugins.KvUtilisation,
    "no-hit-lru-scorer": plugins.NoHitLru,
    "lora-affinity-scorer": own.LoraAffinityScorer,
    "latency-scorer": plugins.PredictedTtft,
    "predicted-latency-scorer": plugins.PredictedTtft,
    "session-affinity-scorer": own.SessionScorer,
    "session-affinity-filter": own.SessionFilter,
    "prefix-cache-affinity-filter": own.PrefixAffinityFilter,
    "utilization-filter": own.UtilizationFilter,
    "max-score-picker": plugins.MaxScore,
    "weighted-random-picker": plugins.WeightedRandom,
    "random-picker": own.RandomPicker,
}
APPROXIMATED: Final = {
    "latency-scorer": "it uses the router's TTFT prediction, without TPOT or SLO headers",
    "predicted-latency-scorer": "it uses the router's TTFT prediction, without TPOT or SLO headers",
    "lora-affinity-scorer": "an adapter counts as loaded where this router sent it within the last minute",
    "utilization-filter": "a request is still served when no engine meets the conditions",
}
IGNORED: Final = {
    "the router collects its own data": ("-producer", "-source", "-extractor", "local-syncer"),
    "the router's queue has its own settings (router.queue_size)": (
        "-policy", "-detector", "-admitter", "-fairness", "sheddable-eviction-filter", "eviction-sheddable-filter",
        "eviction-priority-then-time-ordering",
    ),
    "the router reads JSON requests itself, and no gRPC requests": ("-parser",),
    "there is only one profile": ("-profile-handler", "-decider", "disagg-headers-handler", "prefill-header-handler"),
    "the router does not know the topology": ("topology-affinity-filter", "topology-affinity-scorer"),
    "roles come from router.prefill_endpoints and router.prefill_dns": ("decode-filter",),
    "pod labels are not visible": ("header-label-affinity-scorer", "context-length-aware"),
    "the router does not collect this metric": ("endpoint-attribute-scorer", "mm-embeddings-cache-scorer"),
    "SLO headers are not read": ("slo-headroom-tier-filter",),
    "engines come from the router's own settings": ("file-discovery",),
    "the router reports no usage metadata": ("request-attribute-reporter", "destination-endpoint-served-verifier"),
    "only a session affinity plugin would use it": ("agent-identity",),
    "only the type prefix-cache-affinity-filter is implemented": ("-prefix-cache-affinity-filter",),
}  # fmt: skip
"""The llm-d plugin types that the router ignores. Each key is a reason to log, and each value lists the type name
suffixes that are ignored for that reason.
"""
_BY_LABEL: Final = "it selects pods by label, and the router does not see labels"
REFUSED: Final = {
    **dict.fromkeys(("by-label", "by-label-selector", "label-selector-filter"), _BY_LABEL),
    **dict.fromkeys(("prefill-filter", "encode-filter", "disaggregatedset-rollout-screener"), _BY_LABEL),
    "endpoint-attribute-filter": "it filters by a metric that the router does not collect",
    "header-based-testing-filter": "it lets clients choose engines by address",
}
_SESSION_TYPES: Final = ("session-affinity-scorer", "session-affinity-filter")
AGENT_HEADERS: Final = ("x-claude-code-session-id", "x-session-affinity", "session-id", "session_id")
"""The HTTP headers from which llm-d's ``agent-identity`` plugin reads the session ID of a coding agent."""


def refusal_reason(plugin: Plugin) -> str:
    """Return why a policy that uses this plugin is rejected, or "" if the plugin is acceptable."""
    if plugin.type == "context-length-aware" and (plugin.parameters or {}).get("enableFiltering"):
        return _BY_LABEL
    if plugin.type.startswith("multicluster-") and not ignore_reason(plugin.type):
        return "it chooses between clusters, and the router chooses between engines"
    return REFUSED.get(plugin.type, "")


def ignore_reason(kind: str) -> str:
    """Return the reason that the router ignores an llm-d plugin type, or "" if the type is not among the ignored
    types."""
    return next((reason for reason, endings in IGNORED.items() if kind.endswith(endings)), "")


def build(plugin: Plugin, declared: Sequence[Plugin]) -> tuple[Any, list[str]]:
    """Instantiate an llm-d plugin that the router implements. Return the plugin and a list of the configured parameters
    that have no effect.

    Raises:
        ConfigError: a required parameter is missing or invalid.
    """
    maker, given = IMPLEMENTED[plugin.type], plugin.parameters or {}
    if not (isinstance(maker, type) and issubclass(maker, own.Parameters)):
        return maker(), list(given)
    fields = {field.encode_name: field for field in msgspec.structs.fields(maker)}
    values, unused = {}, [name for name in given if name not in fields]
    for name, field in fields.items():
        if name in given or field.required:
            try:
                values[field.name] = msgspec.convert(given.get(name), field.type, strict=False)
            except msgspec.ValidationError as error:
                if field.required:
                    context = {"type": plugin.type, "parameter": name, "reason": str(error)}
                    raise ConfigError(
                        "a routing plugin's required parameter is missing or invalid", **context
                    ) from error
                unused.append(f"{name} ({error})")  # version 1.0 loaded files with any parameters
    built = maker(**values)
    if isinstance(built, own.Sessions) and built.strategy == "session_id":
        for source in built.session_id_config.sources:
            headers = [source.header] if source.header else _attribute_headers(source.attribute, declared)
            built.id_headers += [header.lower() for header in headers]
            if not headers:
                unused.append(f"sessionIdConfig source {source.attribute!r}")
    return built, unused


def _attribute_headers(attribute: str, declared: Sequence[Plugin]) -> list[str]:
    """Return the names of the HTTP headers from which a plugin in the policy derives the request attribute
    ``attribute``. The list is empty if no declared plugin provides the attribute.
    """
    for plugin in declared:
        if plugin.type == attribute == "agent-identity":
            extra = (plugin.parameters or {}).get("additionalSessionHeaders")
            return [*(map(str, extra) if isinstance(extra, list) else ()), *AGENT_HEADERS]
    return []


def supplies_session_ids(plugin: Plugin, declared: Sequence[Plugin]) -> bool:
    """Return True if ``plugin`` is llm-d's ``agent-identity`` plugin and a session affinity plugin in the policy uses
    it as a source of session IDs.
    """
    if plugin.type != "agent-identity":
        return False
    sessions = (build(each, declared)[0] for each in declared if each.type in _SESSION_TYPES)
    return any(AGENT_HEADERS[0] in each.id_headers for each in sessions)
