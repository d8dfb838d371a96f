"""Splits an ``EndpointPickerConfig`` for disaggregated prefill and decode into one configuration per role."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Annotated, Any, Final, NamedTuple, TypeVar

import msgspec

from p2pkv.errors import ConfigError
from p2pkv.scheduler.policy.config_file import PickerConfig, Plugin, Profile

HANDLERS: Final = ("disagg-profile-handler", "pd-profile-handler")
HEADER_HANDLERS: Final = ("disagg-headers-handler", "prefill-header-handler")
BY_PREFIX: Final = "prefix-based-pd-decider"
ALWAYS: Final = "always-disagg-pd-decider"
ROLE_LABELS: Final = ("llm-d.ai/role", "role")

_Parameters = TypeVar("_Parameters")
_Count = Annotated[int, msgspec.Meta(ge=0)]


class Threshold(NamedTuple):
    """A fixed rule that replaces the router's cost comparison: a prefiller takes every prompt that has at least
    ``prompt_tokens`` tokens, of which the decoder's node lacks at least ``uncached_tokens``.
    """

    uncached_tokens: float
    prompt_tokens: int = 0


class RoleProfiles(NamedTuple):
    """The configurations that rank decoders and prefillers. ``prefill`` is None if one profile ranks all engines."""

    decode: PickerConfig
    prefill: PickerConfig | None = None
    threshold: Threshold | None = None


class _Handler(msgspec.Struct, rename="camel"):
    profiles: dict[str, str] = {}
    deciders: dict[str, str] = {}
    stage_order: str = ""
    # The names of earlier llm-d versions.
    decode_profile: str = "decode"
    prefill_profile: str = "prefill"
    prefill_decider_plugin_name: str = ""
    decider_plugin_name: str = ""


class _PrefixDecider(msgspec.Struct, rename="camel"):
    non_cached_tokens: _Count = 0
    prompt_tokens: _Count = 0


def split_by_role(config: PickerConfig) -> RoleProfiles:
    """Return a configuration for each role, without the plugins that only connect the two.

    Raises:
        ConfigError: there are several profiles, but not exactly one for prefill and one for decode.
    """
    profiles = {each.name: each for each in config.scheduling_profiles or ()}
    if len(config.scheduling_profiles or ()) < 2:
        return RoleProfiles(config)
    declared = next((each for each in config.plugins if each.type in HANDLERS), Plugin(HANDLERS[0]))
    handler = _parameters(declared, _Handler)
    names = [handler.profiles.get("decode", handler.decode_profile)]
    names.append(handler.profiles.get("prefill", handler.prefill_profile))
    if sorted(each.name for each in config.scheduling_profiles or ()) != sorted(set(names)):
        raise ConfigError(
            "the routing policy must have one scheduling profile, or one for prefill and one for decode",
            profiles=", ".join(profiles),
            hint=f"Keep only the profiles {names[1]!a} and {names[0]!a}. Encoder disaggregation is not supported.",
        )
    decode, prefill = (profiles[name] for name in names)
    return RoleProfiles(
        _only(config, decode, prefill, "decode"),
        _only(config, prefill, decode, "prefill"),
        _threshold(declared.type, handler, config.plugins),
    )


def _parameters(plugin: Plugin, kind: type[_Parameters]) -> _Parameters:
    try:
        return msgspec.convert(plugin.parameters or {}, kind, strict=False)
    except msgspec.ValidationError as error:
        raise ConfigError("a routing plugin's parameter is invalid", type=plugin.type, reason=str(error)) from error


def _threshold(handler_type: str, handler: _Handler, plugins: Sequence[Plugin]) -> Threshold | None:
    if handler.stage_order == "prefill-first":
        return Threshold(0)
    name = handler.deciders.get("prefill") or handler.prefill_decider_plugin_name or handler.decider_plugin_name
    decider = next((each for each in plugins if _name(each) == (name or BY_PREFIX)), None)
    if not name and (decider is None or handler_type != "pd-profile-handler"):
        return None
    if decider is None or decider.type not in (BY_PREFIX, ALWAYS):
        hint = f"Declare a {BY_PREFIX} or an {ALWAYS} with this name, or remove the handler's decider."
        raise ConfigError("the routing policy refers to an unknown prefill decider", decider=ascii(name), hint=hint)
    if decider.type == ALWAYS:
        return Threshold(0)
    rule = _parameters(decider, _PrefixDecider)
    return Threshold(rule.non_cached_tokens or math.inf, rule.prompt_tokens)  # in llm-d, 0 means never


def _only(config: PickerConfig, profile: Profile, other: Profile, role: str) -> PickerConfig:
    """Return the configuration of one role. Plugins that neither profile uses stay with the decode role."""
    implied = {_name(each) for each in config.plugins if _selects_role(each, role)}
    references = [each for each in profile.plugins if each.plugin_ref not in implied]
    used, used_by_other = ({each.plugin_ref for each in listed} for listed in (references, other.plugins))

    def is_needed(plugin: Plugin) -> bool:
        if _name(plugin) in used or (_name(plugin) not in used_by_other and plugin.type.endswith("-picker")):
            return True
        connects = plugin.type in (*HANDLERS, *HEADER_HANDLERS, BY_PREFIX, ALWAYS) or _name(plugin) in implied
        return role == "decode" and not connects and _name(plugin) not in used_by_other

    base = config if role == "decode" else PickerConfig([], config.api_version, config.kind)
    return msgspec.structs.replace(
        base, plugins=list(filter(is_needed, config.plugins)), scheduling_profiles=[Profile(profile.name, references)]
    )


def _selects_role(plugin: Plugin, role: str) -> bool:
    """Return whether a filter does nothing but select the pods of a role, which the router does by itself."""
    given: dict[str, Any] = plugin.parameters or {}
    if plugin.type == "by-label":
        given = {
            "matchExpressions": [{"key": given.get("label"), "operator": "In", "values": given.get("validValues")}]
        }
    elif plugin.type not in ("label-selector-filter", "by-label-selector"):
        return plugin.type == f"{role}-filter"
    if any(given == {"matchLabels": {label: role}} for label in ROLE_LABELS):
        return True
    match given:
        case {"matchExpressions": [{"key": label, "operator": "In", "values": [*values]}], **rest}:
            return not rest and label in ROLE_LABELS and role in values
    return False


def _name(plugin: Plugin) -> str:
    return plugin.name or plugin.type
