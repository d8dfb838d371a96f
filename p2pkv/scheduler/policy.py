"""How a request's engine is chosen, as an ``EndpointPickerConfig`` says it.

The shape is llm-d's: ``plugins`` with a type, and a profile that names filters, scorers with weights and a picker.
Its own files work as they stand; the log names what has no effect here.
"""

from __future__ import annotations

import importlib
import logging
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Annotated, Any, Final, Literal

import msgspec
import yaml

from p2pkv.errors import ConfigError
from p2pkv.scheduler.endpoint import Endpoint
from p2pkv.scheduler.plugins import PLUGINS, Candidate, Filter, MaxScore, Picker, Request, Scorer

log = logging.getLogger(__name__)

BYTES_MAX: Final = 1 << 20
ALIASES: Final = {
    "precise-prefix-cache-scorer": "prefix-cache",
    "prefix-cache-scorer": "prefix-cache",
    "queue-scorer": "queue-depth",
    "load-aware-scorer": "queue-depth",
    "active-request-scorer": "running-requests",
    "running-requests-size-scorer": "running-requests",
    "token-load-scorer": "predicted-ttft",
    "kv-cache-utilization-scorer": "kv-utilisation",
    "kv-utilization": "kv-utilisation",
    "no-hit-lru-scorer": "no-hit-lru",
    "session-affinity-scorer": "session-affinity",
    "lora-affinity-scorer": "lora-affinity",
    "max-score-picker": "max-score",
    "weighted-random-picker": "weighted-random",
}
"""llm-d's names, and what comes nearest."""
NOT_NEEDED: Final = (
    "-producer", "-source", "-extractor", "single-profile-handler", "decode-filter", "prefix-cache-affinity-filter",
)  # fmt: skip
"""How the types end of llm-d's plugins that gather what the cell knows anyway, or that have nothing to do here."""
BY_CACHE_AND_LOAD: Final = ("predicted-ttft", "prefix-cache", "queue-depth", "running-requests")


class Plugin(msgspec.Struct, forbid_unknown_fields=True):
    """One of ``plugins``. ``name``: its type, unless there are several of it."""

    type: str
    name: str = ""
    parameters: dict[str, Any] | None = None


class Reference(msgspec.Struct, forbid_unknown_fields=True, rename="camel"):
    """One of a profile's ``plugins``."""

    plugin_ref: str
    weight: Annotated[float, msgspec.Meta(ge=0)] = 1.0


class Profile(msgspec.Struct, forbid_unknown_fields=True):
    """One of ``schedulingProfiles``."""

    name: str
    plugins: list[Reference]


class PickerConfig(msgspec.Struct, forbid_unknown_fields=True, rename="camel"):
    """The file."""

    plugins: list[Plugin]
    api_version: Literal["llm-d.ai/v1", "llm-d.ai/v1alpha1", "inference.networking.x-k8s.io/v1alpha1"]
    kind: Literal["EndpointPickerConfig"]
    scheduling_profiles: list[Profile] = []
    metadata: Any = None
    data_layer: Any = None
    feature_gates: Any = None
    flow_control: Any = None
    saturation_detector: Any = None


DEFAULT: Final = PickerConfig(
    [Plugin("drain-filter"), Plugin("predicted-ttft"), Plugin("max-score")], "llm-d.ai/v1", "EndpointPickerConfig"
)


class Policy:
    """Filters, scorers with their weights, and a picker."""

    def __init__(self, config: PickerConfig = DEFAULT) -> None:
        plugins: dict[str, Any] = {}
        for each in config.plugins:
            name = each.name or each.type
            if name in plugins:
                raise ConfigError("two plugins have one name", name=name, hint="Give one of them a name.")
            plugins[name] = _made(each)
        if unused := _without_effect(config):
            log.warning("parts of the policy have no effect: %s", ", ".join(unused))
        profiles = config.scheduling_profiles or [Profile("default", [Reference(name) for name in plugins])]
        if len(profiles) > 1:
            hint = "Prefill and decode on engines of their own are not told apart."
            raise ConfigError("there is more than one scheduling profile", profiles=len(profiles), hint=hint)
        self.filters: list[Filter] = []
        self.scorers: list[tuple[Scorer, float]] = []
        self.picker: Picker = MaxScore()
        self._listeners: list[Callable[[Request, Candidate], None]] = []
        for reference in profiles[0].plugins:
            if reference.plugin_ref not in plugins:
                raise ConfigError("a profile names a plugin that is not there", plugin=reference.plugin_ref)
            plugin = plugins[reference.plugin_ref]
            if hasattr(plugin, "keep"):
                self.filters.append(plugin)
            elif hasattr(plugin, "score"):
                self.scorers.append((plugin, reference.weight))
            elif hasattr(plugin, "order"):
                self.picker = plugin
            elif plugin is not None:
                raise ConfigError("a plugin needs a method keep, score or order", plugin=reference.plugin_ref)
            if hasattr(plugin, "picked"):
                self._listeners.append(plugin.picked)
        self.by_cache_and_load = all(type(each) in map(PLUGINS.get, BY_CACHE_AND_LOAD) for each, _ in self.scorers)
        """Only engines that have most of a prompt, or least to do, can win: the others need not be weighed."""

    @classmethod
    def load(cls, path: str) -> Policy:
        """Read a file; "": the default.

        Raises:
            ConfigError: it cannot be read, or is not such a file, and why.
        """
        if not path:
            return cls()
        try:
            with Path(path).open("rb") as file:
                text = file.read(BYTES_MAX)
            return cls(msgspec.convert(yaml.safe_load(text), PickerConfig))
        except OSError as error:
            raise ConfigError("the policy cannot be read", path=path, reason=error.strerror) from error
        except (yaml.YAMLError, msgspec.ValidationError) as error:
            raise ConfigError("this is no EndpointPickerConfig", path=path, reason=str(error)) from error

    def keep(self, request: Request, engines: Sequence[Endpoint]) -> Sequence[Endpoint]:
        """Those that pass the filters."""
        for each in self.filters:
            engines = each.keep(request, engines) or engines
        return engines

    def order(self, request: Request, candidates: Sequence[Candidate]) -> list[Candidate]:
        """Candidates in the order in which they are tried."""
        total = [0.0] * len(candidates)
        for scorer, weight in self.scorers:
            total = [sum_ + weight * one for sum_, one in zip(total, scorer.score(request, candidates), strict=True)]
        return self.picker.order(candidates, total)

    def picked(self, request: Request, candidate: Candidate) -> None:
        """The request goes there."""
        for listener in self._listeners:
            listener(request, candidate)


def _made(plugin: Plugin) -> Any:
    """A plugin by its type, or one's own as ``module:Class``; None: it is not needed.

    Raises:
        ConfigError: there is none, or it does not take these parameters.
    """
    kind = plugin.type
    if kind.endswith(NOT_NEEDED):
        return None
    parameters = {} if kind in ALIASES else plugin.parameters or {}
    maker = PLUGINS.get(ALIASES.get(kind, kind))
    if maker is None:
        module, _, attribute = kind.partition(":")
        if not attribute:
            raise ConfigError(
                "there is no such plugin", type=kind, hint=f"Known are {', '.join(PLUGINS)}; your own is module:Class."
            )
        try:
            maker = getattr(importlib.import_module(module), attribute)
        except (ImportError, AttributeError) as error:
            raise ConfigError("cannot import the plugin", type=kind, reason=str(error)) from error
    try:
        return maker(**parameters)
    except TypeError as error:
        raise ConfigError("the plugin does not take these parameters", type=kind, reason=str(error)) from error


def _without_effect(config: PickerConfig) -> list[str]:
    sections = {
        "dataLayer": config.data_layer,
        "featureGates": config.feature_gates,
        "flowControl": config.flow_control,
        "saturationDetector": config.saturation_detector,
    }
    return [
        *(each.type for each in config.plugins if each.type.endswith(NOT_NEEDED)),
        *(f"parameters of {each.type}" for each in config.plugins if each.parameters and each.type in ALIASES),
        *(name for name, section in sections.items() if section),
    ]
