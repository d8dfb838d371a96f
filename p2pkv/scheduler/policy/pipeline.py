"""Orders the engines for a request with the filters, weighted scorers and picker of an ``EndpointPickerConfig``."""

from __future__ import annotations

import importlib
import logging
from collections.abc import Callable, Sequence
from difflib import get_close_matches
from typing import Any, Final

from p2pkv.errors import ConfigError
from p2pkv.scheduler import plugins
from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.plugins import PLUGINS, Candidate, Filter, MaxScore, Picker, Preference, Request, Scorer
from p2pkv.scheduler.policy import llm_d, llm_d_plugins
from p2pkv.scheduler.policy.config_file import PickerConfig, Plugin, Reference, read_policy
from p2pkv.scheduler.policy.guard import GuardedPlugin
from p2pkv.scheduler.policy.profiles import split_by_role

log = logging.getLogger(__name__)

DEFAULT: Final = PickerConfig(
    [Plugin("drain-filter"), Plugin("predicted-ttft"), Plugin("max-score")], "llm-d.ai/v1", "EndpointPickerConfig"
)
BY_CACHE_AND_LOAD: Final = (
    plugins.PredictedTtft,
    plugins.PrefixCache,
    plugins.QueueDepth,
    plugins.RunningRequests,
    plugins.MaxScore,
    plugins.PowerOfTwo,
    llm_d_plugins.PrefixCacheScorer,
    llm_d_plugins.LoadAwareScorer,
    llm_d_plugins.TokenLoadScorer,
    llm_d_plugins.PrefixAffinityFilter,
)


class RoutingPolicy:
    """A routing policy: the filters, scorers and picker of one scheduling profile.

    Attributes:
        prefill: the policy that ranks prefillers. It is this one, unless the configuration has a profile for them.
        threshold: the configuration's fixed rule for using a prefiller, or None if the router compares costs.

    Raises:
        ConfigError: the configuration is inconsistent, or requires a feature that the router does not support.
    """

    def __init__(self, config: PickerConfig = DEFAULT) -> None:
        config, prefill, self.threshold = split_by_role(config)
        self.prefill: RoutingPolicy = self if prefill is None else RoutingPolicy(prefill)
        self.filters: list[Filter] = []
        self.preferences: list[Preference] = []
        self.scorers: list[tuple[Scorer, float]] = []
        self.picker: Picker = MaxScore()
        self._listeners: list[Callable[[Request, Candidate], None]] = []
        self._header_sources: list[Callable[[Request, Candidate], list[tuple[str, str]]]] = []
        references = _profile(config)
        used = {reference.plugin_ref for reference in references}
        built: dict[str, Any] = {}
        for each in config.plugins:
            name = each.name or each.type
            if name in built:
                raise ConfigError("two routing plugins have the same name", name=name, hint="Give each a unique name.")
            built[name] = _build(each, config.plugins, used=name in used)
        self._guarded = [each for each in built.values() if isinstance(each, GuardedPlugin)]
        if missing := used - built.keys():
            hint = f"Declared plugins: {', '.join(built)}."
            raise ConfigError(
                "the routing policy's scheduling profile refers to an undeclared plugin",
                plugin=ascii(min(missing)),
                hint=hint,
            )
        if not any(hasattr(built[name], "order") for name in used):  # llm-d then takes a declared picker
            declared = [each.name or each.type for each in config.plugins if each.type.endswith("-picker")]
            references += [Reference(name) for name in declared[:1]]
            used.update(declared[:1])
        for reference in references:
            if built[reference.plugin_ref] is not None:
                self._add(built[reference.plugin_ref], reference)
        if unused := [name for name, plugin in built.items() if plugin is not None and name not in used]:
            log.warning("routing policy: ignoring plugin %s: not in the scheduling profile", ", ".join(unused))
        if sections := config.ignored_sections():
            log.warning("routing policy: ignoring the unsupported sections %s", ", ".join(sections))
        if not (self.scorers or self.preferences or isinstance(self.picker, llm_d_plugins.RandomPicker)):
            log.warning("routing policy: no scorer is in effect, so engines are chosen without regard to cache or load")
        deciding = [*self.preferences, *(scorer for scorer, _ in self.scorers), self.picker]
        self.by_cache_and_load = all(type(each) in BY_CACHE_AND_LOAD for each in deciding)
        """Whether all plugins rank engines only by cached prefix and load. If True, the router needs to score only a
        shortlist of engines.
        """

    def _add(self, plugin: Any, reference: Reference) -> None:
        if hasattr(plugin, "keep"):
            self.filters.append(plugin)
        elif hasattr(plugin, "prefer"):
            self.preferences.append(plugin)
        elif hasattr(plugin, "score"):
            self.scorers.append((plugin, 1.0 if reference.weight is None else reference.weight))
        elif hasattr(plugin, "order"):
            self.picker = plugin
        else:
            raise ConfigError(
                "a routing plugin needs a method keep(), prefer(), score() or order()", plugin=reference.plugin_ref
            )
        if hasattr(plugin, "picked"):
            self._listeners.append(plugin.picked)
        if hasattr(plugin, "response_headers"):
            self._header_sources.append(plugin.response_headers)

    @classmethod
    def load(cls, path: str) -> RoutingPolicy:
        """Read a policy file. An empty path gives the default policy.

        Raises:
            ConfigError: the file is unreadable or invalid.
        """
        return cls(read_policy(path)) if path else cls()

    def failures(self) -> list[str]:
        """Return the most recent failure of each third-party plugin that has failed since the router started."""
        own = [each.failure for each in self._guarded if each.failure]
        return own if self.prefill is self else own + self.prefill.failures()

    def keep(self, request: Request, engines: Sequence[Endpoint]) -> Sequence[Endpoint]:
        """Return the engines that pass the filters."""
        for each in self.filters:
            engines = each.keep(request, engines) or engines
        return engines

    def order(self, request: Request, candidates: Sequence[Candidate]) -> list[Candidate]:
        """Return all candidate engines in the order in which to try them. The engines selected by preference plugins
        come first, and the others follow as fallbacks.
        """
        preferred = candidates
        for preference in self.preferences:
            preferred = preference.prefer(request, preferred) or preferred
        order = self._rank(request, preferred)
        if len(preferred) < len(candidates):
            first = {each.endpoint for each in preferred}
            order += self._rank(request, [each for each in candidates if each.endpoint not in first])
        return order

    def _rank(self, request: Request, candidates: Sequence[Candidate]) -> list[Candidate]:
        total = [0.0] * len(candidates)
        for scorer, weight in self.scorers:
            total = [sum_ + weight * one for sum_, one in zip(total, scorer.score(request, candidates), strict=True)]
        return self.picker.order(candidates, total)

    def picked(self, request: Request, candidate: Candidate) -> None:
        """Tell the plugins which engine a request is being sent to."""
        for listener in self._listeners:
            listener(request, candidate)

    def response_headers(self, request: Request, candidate: Candidate) -> list[tuple[str, str]]:
        """Return the headers that plugins add to the response of the engine that served the request."""
        added = (header for source in self._header_sources for header in source(request, candidate))
        return list(dict.fromkeys(added))


def _profile(config: PickerConfig) -> list[Reference]:
    """Return the plugin references of the policy's single scheduling profile. If the policy has no profile, return a
    reference to every declared plugin.
    """
    profiles = config.scheduling_profiles
    if not profiles:
        return [Reference(each.name or each.type) for each in config.plugins]
    return list(profiles[0].plugins)


def _build(plugin: Plugin, declared: Sequence[Plugin], *, used: bool) -> Any:
    """Instantiate a plugin, and log its ignored parameters. Return None if the whole plugin is ignored."""
    kind = plugin.type
    if kind in llm_d.IMPLEMENTED:
        built, parameters = llm_d.build(plugin, declared)
        if parameters:
            log.warning(
                "routing policy: ignoring unsupported or invalid parameters of plugin %s: %s",
                kind,
                ", ".join(parameters),
            )
        if used and kind in llm_d.APPROXIMATED:
            log.warning(
                "routing policy: plugin %s differs from llm-d's implementation: %s", kind, llm_d.APPROXIMATED[kind]
            )
        return built
    if reason := llm_d.refusal_reason(plugin):
        if used or kind.endswith("-screener"):  # a screener acts outside of profiles
            hint = "Remove it, and give the router only the engines that may serve its requests."
            raise ConfigError("the router does not support this policy plugin", type=kind, reason=reason, hint=hint)
        log.warning("routing policy: ignoring plugin %s: not in the scheduling profile", kind)
        return None
    if reason := llm_d.ignore_reason(kind):
        if not llm_d.supplies_session_ids(plugin, declared):
            log.warning("routing policy: ignoring plugin %s: %s", kind, reason)
        return None
    try:
        made = (PLUGINS.get(kind) or _import(kind))(**plugin.parameters or {})
    except (TypeError, ValueError) as error:
        raise ConfigError("the routing plugin does not take these parameters", type=kind, reason=str(error)) from error
    return made if kind in PLUGINS else GuardedPlugin(kind, made)


def _import(kind: str) -> Any:
    """Import and return the plugin class that is named by a ``module:Class`` string."""
    module, _, attribute = kind.partition(":")
    if not (module and attribute):
        near = get_close_matches(kind[:100], [*PLUGINS, *llm_d.IMPLEMENTED], 1)
        hint = f"Did you mean {near[0]}?" if near else f"Built in: {', '.join(PLUGINS)}; your own is module:Class."
        raise ConfigError("there is no such routing plugin", type=ascii(kind), hint=hint)
    try:
        return getattr(importlib.import_module(module), attribute)
    except (ImportError, AttributeError, SyntaxError) as error:
        hint = "Check that its directory is in PYTHONPATH."
        raise ConfigError("cannot import the routing plugin", type=kind, reason=str(error), hint=hint) from error
