"""Finds an engine in a container's arguments or shell script, and adds the options that enable the connector."""

from __future__ import annotations

import math
import re
import shlex
from collections.abc import Callable, Iterator, Sequence
from copy import deepcopy
from typing import Final

from p2pkv.cli.manifests.documents import Object, entries, find
from p2pkv.cli.manifests.engines import (
    CONNECTOR,
    DYNAMO_SHUTDOWN,
    DYNAMO_VLLM,
    OLDEST_VLLM,
    SHUTDOWN_OPTION,
    TRANSFER_OPTION,
    VLLM,
    Engine,
    engine_of,
)
from p2pkv.errors import InvalidArgument

NIXL_HOST: Final[Object] = {
    "name": "VLLM_NIXL_SIDE_CHANNEL_HOST",
    "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}},
}
"""Dynamo sets this variable for a ``NixlConnector``, but not within a ``MultiConnector``. The default is localhost."""
SHELLS: Final = frozenset({"sh", "bash", "dash", "ash", "zsh"})

_MULTI_START: Final = (
    '{"kv_connector":"MultiConnector","kv_role":"kv_both","kv_load_failure_policy":"recompute",'
    '"kv_connector_extra_config":{"connectors":['
)
_MULTI_END: Final = "," + CONNECTOR + "]}}"
_PREFILL: Final = re.compile("disaggregation.mode[ =]prefill|--is-prefill-worker", re.IGNORECASE)
_DECODE: Final = re.compile("disaggregation.mode[ =]decode|--is-decode-worker", re.IGNORECASE)
_ENGINE_VARIABLES: Final = ("_DISAGGREGATION_MODE", "_ALLOC_CONF")
"""The endings of the variables that engines read themselves."""
_VARIABLE: Final = re.compile(r"\$[({]?(\w+)")
_MODE_VARIABLE: Final = re.compile(r"(?<=disaggregation.mode[ =])\$[({]?(?P<name>\w+)(?::?[-=])?", re.IGNORECASE)
"""The start of ``$MODE``, ``$(MODE)``, ``${MODE}`` or ``${MODE:-default}`` as the mode. The default follows it."""
_OPTION_LISTS: Final = re.compile(
    r"""
    ^ [ \t]* (?:export[ ])? \w+ \+? =   # a line that assigns or extends a variable
    ( \([^)]* | '[^']* | ".* )          # an array or quoted text, which may hold options
    """,
    re.MULTILINE | re.VERBOSE,
)
_CONNECTED: Final = re.compile(r"P2PKV[A-Z]|p2pkv\.connectors")
_VLLM_IMAGE: Final = re.compile(r"(^|/)vllm-(openai|cpu)[^/]*$")  # their entrypoint is the server
_VLLM_RELEASE: Final = re.compile(r"(?:^|/)vllm-(?:openai|cpu)[\w-]*:v?(\d{1,4})\.(\d{1,4})\.\d[^/]*$")
_SHUTDOWN_TIMEOUT: Final = re.compile(
    r"--shutdown[-_]timeout[=\s\\]+(?:\$[({]?(?P<variable>\w+)(?::?[-=])?)?(?P<seconds>\d*)"
)
"""The option with a number, a variable, or a variable and its default, as in ``${NAME:-60}``."""
_SLEEP: Final = re.compile(r"(?:exec )?(?:\S*/)?sleep (?P<count>\d{1,9}(?:\.\d+)?)(?P<unit>[smh]?) ?;?")
_UNIT_S: Final = {"": 1, "s": 1, "m": 60, "h": 3600}
_SHELL_TOKEN: Final = re.compile(
    r"""
      [ \t]++ | \\\n | \#.*+
    | (?: \d*+[<>]++&? | &>++ ) [ \t]*+ (?: "[^"]*+" | [^\s;&|()"] )*+
    | (?P<word> (?: '[^']*+' | `[^`]*+` | \$\{[^{}]*+\} | \\.
                  | \$\( (?: [^()] | \( (?: [^()] | \([^()]*+\) )*+ \) )*+ \)
                  | " (?: \$\([^()]*+\) | \\(?s:.) | [^"\\] )*+ "
                  | (?!\$\() [^\s'"`\\;&|<>()] )++ )
    | (?P<end> [\n;&|()] )
    | (?P<unknown> . )
    """,
    re.VERBOSE,
)


class Excluded(InvalidArgument):
    """Raised for an engine that cannot use the connector, and that keeps working beside connected ones."""


def enable_connector(container: Object, warn: Callable[[str], None], *, uses_entrypoint: bool) -> Engine | None:
    """Add the connector's options to a container, and return the engine that it runs, if any.

    ``uses_entrypoint`` tells whether a container without a command runs its image's entrypoint.

    Raises:
        Excluded: the container was left unchanged.
        InvalidArgument: the engine has another connector.
    """
    arguments = _arguments(container)
    position = _script_position(arguments)
    engine = None if position is None else _enable_in_script(container, position, warn)
    runs_arguments = position is None or re.search(r"\$\{?@", arguments[position])
    if engine is None and runs_arguments:
        engine = _enable_in_arguments(container, warn, uses_entrypoint=uses_entrypoint)
    if engine is DYNAMO_VLLM and "NixlConnector" in str(container) and not find(container, "env", NIXL_HOST["name"]):
        entries(container, "env").append(deepcopy(NIXL_HOST))
    if engine is not None and _has_unsupported_vllm(container):
        oldest = ".".join(map(str, OLDEST_VLLM))
        warn(f"the vLLM of the image {container['image']} is unsupported; use vLLM {oldest} or later")
    return engine


def shutdown_timeout_s(container: Object) -> int:
    """Return the longest shutdown timeout that a container may pass to vLLM, or 0 if none can be read."""
    words = _arguments(container)
    position = _script_position(words)
    script = ""
    if position is not None:
        script = words.pop(position)
        words += [token[0] for tokens in _simple_commands(script) for token in tokens]
    variables = _variables(container, script)
    values: list[str] = []
    for option in _SHUTDOWN_TIMEOUT.finditer(_settings(container, words, script)):
        values.append(option["seconds"])
        for assigned in variables.get(option["variable"], "").split():
            values.append(_literal(assigned).rstrip("}'\""))
    return max((int(value) for value in values if re.fullmatch("[0-9]{1,9}", value)), default=0)


def sleep_duration_s(action: Object) -> int | None:
    """Return the duration of a hook's ``exec`` action, or None unless its command only sleeps."""
    words = _arguments(action)
    position = _script_position(words)
    command = " ".join(words) if position is None else words[position]
    sleep = _SLEEP.fullmatch(" ".join(command.split()))
    if sleep is None:
        return None
    return math.ceil(float(sleep["count"]) * _UNIT_S[sleep["unit"]])


def _has_unsupported_vllm(container: Object) -> bool:
    release = _VLLM_RELEASE.search(container.get("image") or "")
    return release is not None and (int(release[1]), int(release[2])) < OLDEST_VLLM


def _enable_in_arguments(container: Object, warn: Callable[[str], None], *, uses_entrypoint: bool) -> Engine | None:
    arguments = _arguments(container)
    runs_entrypoint = uses_entrypoint and not container.get("command")
    is_vllm_image = _VLLM_IMAGE.search(container.get("image") or "")
    engine = engine_of(arguments) or (VLLM if runs_entrypoint and is_vllm_image else None)
    if engine is None:
        return None
    settings = _settings(container, arguments)
    _check_exclusions(engine, settings)
    nixl_at = _nixl_position(engine, arguments, settings)
    if nixl_at is not None:
        _replace_argument(container, nixl_at, _combined(arguments[nixl_at], quote=""))
        options = _missing_dynamo_timeout(settings)
    else:
        options = _missing_options(engine, container, settings, warn)
    if options:
        entries(container, "args").extend(options)
    return engine


def _enable_in_script(container: Object, position: int, warn: Callable[[str], None]) -> Engine | None:
    script = _arguments(container)[position]
    original = script
    found = None
    for tokens in reversed(list(_simple_commands(script))):  # a change moves all later offsets
        command = [token[0].strip("'\"") for token in tokens]
        is_evaluated = "eval" in command
        executed = _evaluated(command) if is_evaluated else command
        engine = engine_of(executed)
        if engine is None or command[0] in ("echo", "printf"):
            continue
        found = engine
        settings = _settings(container, executed, original)
        _check_exclusions(engine, settings)
        nixl_at = None if is_evaluated else _nixl_position(engine, [token[0] for token in tokens], settings)
        if nixl_at is not None:
            replaced = tokens[nixl_at]
            replacement = " ".join([_combined(replaced[0], quote="'"), *_missing_dynamo_timeout(settings)])
        else:
            options = _missing_options(engine, container, settings, warn)
            if is_evaluated:  # the shell parses them twice
                options = list(map(shlex.quote, options))
            replaced = tokens[-1]
            replacement = " ".join([replaced[0], *map(shlex.quote, options)])
        script = script[: replaced.start()] + replacement + script[replaced.end() :]
    if found is None:
        return None
    if re.search(r"\bPYTHONPATH=(?!\S*(PYTHONPATH|/p2pkv))", script):
        raise InvalidArgument("its script replaces PYTHONPATH", hint="Append :$PYTHONPATH to that value.")
    _replace_argument(container, position, script)
    return found


def _arguments(container: Object) -> list[str]:
    return [str(word) for key in ("command", "args") for word in container.get(key) or []]


def _replace_argument(container: Object, position: int, word: str) -> None:
    command = container.get("command") or []
    if position < len(command):
        command[position] = word
    else:
        container["args"][position - len(command)] = word


def _script_position(arguments: Sequence[str]) -> int | None:
    """Return the index of SCRIPT in ``sh -c SCRIPT``."""
    is_shell = has_script = False
    for at, argument in enumerate(arguments):
        if has_script and not argument.startswith("-"):
            return at
        is_shell |= argument.rpartition("/")[2] in SHELLS
        has_script |= is_shell and re.fullmatch("-[a-z]+", argument) is not None and "c" in argument
    return None


def _simple_commands(script: str) -> Iterator[list[re.Match[str]]]:
    """Yield each command's words. Stops at syntax that it does not know."""
    words: list[re.Match[str]] = []
    for token in _SHELL_TOKEN.finditer(script + "\n\n"):
        if token["unknown"]:
            return
        if token["word"]:
            words.append(token)
        elif token["end"] and words:
            yield words
            words = []


def _evaluated(command: Sequence[str]) -> list[str]:
    """Return the words that ``eval`` runs, if they are one command that would receive further arguments."""
    text = " ".join(command[command.index("eval") + 1 :]).replace("\\\n", "")
    return [] if re.search(r"[\n;&|#]", text) else text.split()


def _variables(container: Object, script: str) -> dict[str, str]:
    """Return the variables that a container or its script sets."""
    values = {variable["name"]: str(variable.get("value", "")) for variable in container.get("env") or []}
    for tokens in _simple_commands(script):
        for token in tokens:
            name, equals, value = token[0].partition("=")
            if equals and name.isidentifier():
                values[name] = f"{value} {values.get(name, '')}"  # the earlier value may be extended, or still apply
    return values


def _settings(container: Object, command: Sequence[str], script: str = "") -> str:
    """Return the text in which to search for an engine's options: its command and variables, without quotes."""
    variables = _variables(container, script)
    line = " ".join(command)
    used = set(_VARIABLE.findall(script or line))
    parts = [line]
    parts += [f"{name}={value}" for name, value in variables.items() if name.endswith(_ENGINE_VARIABLES)]
    parts += [str(variable.get("value", "")) for variable in container.get("env") or [] if variable["name"] in used]
    parts += _OPTION_LISTS.findall(script)
    text = re.sub("['\"]", "", " ".join(parts))
    return _MODE_VARIABLE.sub(lambda match: _literal(variables.get(match["name"], "")), text)


def _literal(assigned: str) -> str:
    """Return text that starts with an assigned value, or with its default if it is ``${NAME:-default}``."""
    return re.sub(r"^\$\{\w+:?[-=]", "", assigned.lstrip("'\""))


def _check_exclusions(engine: Engine, settings: str) -> None:
    for exclusion in engine.exclusions:
        if exclusion.applies_to(settings) and not _CONNECTED.search(settings):
            raise Excluded(exclusion.reason)


def _given_options(settings: str) -> list[str]:
    return [option.replace("_", "-").replace("--no-", "--") for option in re.findall(r"--[\w-]+", settings)]


def _nixl_position(engine: Engine, words: Sequence[str], settings: str) -> int | None:
    """Return the index of the word that configures a Dynamo worker's only connector, if that is ``NixlConnector``."""
    conflicts = [option for option in _given_options(settings) if option in engine.conflicts]
    has_only_nixl = conflicts == [TRANSFER_OPTION] and set(re.findall(r"\w+Connector", settings)) == {"NixlConnector"}
    # vLLM makes only a top-level engine_id unique among data-parallel ranks.
    if engine is not DYNAMO_VLLM or not has_only_nixl or "engine_id" in settings:
        return None
    for at, word in enumerate(words):
        if word.startswith(f"{TRANSFER_OPTION}="):
            return at
        if at and words[at - 1] == TRANSFER_OPTION:
            return at
    return None


def _combined(word: str, quote: str) -> str:
    """Put a connector and p2pkv's into a ``MultiConnector``. The value is not parsed, since it may use variables."""
    value = word.removeprefix(f"{TRANSFER_OPTION}=")
    option = word.removesuffix(value)
    if quote and re.fullmatch("'[^']*'", value):
        return f"{option}'{_MULTI_START}{value[1:-1]}{_MULTI_END}'"
    return f"{option}{quote}{_MULTI_START}{quote}{value}{quote}{_MULTI_END}{quote}"


def _missing_dynamo_timeout(settings: str) -> list[str]:
    return [] if SHUTDOWN_OPTION in _given_options(settings) else list(DYNAMO_SHUTDOWN)


def _missing_options(engine: Engine, container: Object, settings: str, warn: Callable[[str], None]) -> list[str]:
    given = set(_given_options(settings))
    conflicts = sorted(given.intersection(engine.conflicts))
    if conflicts and _CONNECTED.search(settings):
        return []
    if conflicts:
        raise InvalidArgument(f"it already has {conflicts[0]}", hint=engine.conflict_hint)
    if engine is DYNAMO_VLLM and _PREFILL.search(settings):
        raise InvalidArgument(
            f"it is a prefill worker without {TRANSFER_OPTION}",
            hint="Give it NixlConnector in that option, which hands the KV over. Then run this again.",
        )
    if engine is DYNAMO_VLLM and _DECODE.search(settings):
        warn(f"this decode worker has no NixlConnector in {TRANSFER_OPTION}, so it prefills each prompt again")
    if _has_unsupported_vllm(container):
        given.add(SHUTDOWN_OPTION)  # that vLLM may refuse it
    if "--config" in given:
        warn("the added options override any connector in its --config file")
        if engine is VLLM and SHUTDOWN_OPTION not in given:
            warn("set shutdown-timeout in its --config file, and allow for it in terminationGracePeriodSeconds")
        given.add(SHUTDOWN_OPTION)  # the file may allow more time
    return [word for option in engine.options if option[0] not in given for word in option]
