"""Finds an engine in a container's arguments or shell script, and adds the options that enable the connector."""

from __future__ import annotations

import math
import re
import shlex
from collections.abc import Callable, Iterator, Sequence
from copy import deepcopy
from itertools import pairwise
from typing import Final, NamedTuple

from p2pkv.cli.manifests import images, transfer_configs
from p2pkv.cli.manifests.documents import Object, entries, find
from p2pkv.cli.manifests.engines import (
    DETAILS_OPTION,
    DYNAMO_VLLM,
    SHUTDOWN_OPTION,
    TRANSFER_OPTION,
    VLLM,
    Engine,
    engine_of,
)
from p2pkv.cli.manifests.quoting import UNKNOWN, Field, Insertion, Text, insert_all, plain
from p2pkv.cli.manifests.shell import Command, commands_of, script_position
from p2pkv.connectors.vllm.common.unsupported import (
    Unsupported,
    lacks_direct_reads,
    random_block_hashes,
    settings_of,
    unsupported,
)
from p2pkv.errors import InvalidArgument

NIXL_HOST: Final[Object] = {
    "name": "VLLM_NIXL_SIDE_CHANNEL_HOST",
    "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}},
}
"""Dynamo sets this variable for a ``NixlConnector``, but not within a ``MultiConnector``. The default is localhost."""
ADDITIONAL_ARGS: Final = "VLLM_ADDITIONAL_ARGS"
"""The variable from which KServe's scripts take further options, with ``eval``."""

_PREFILL: Final = re.compile("disaggregation.mode[ =]prefill|--is-prefill-worker", re.IGNORECASE)
_DECODE: Final = re.compile("disaggregation.mode[ =]decode|--is-decode-worker", re.IGNORECASE)
_CONNECTED: Final = re.compile(r"P2PKV[A-Z]|p2pkv\.connectors")
_FAIL_POLICY: Final = re.compile(r'"kv_load_failure_policy"\s*:\s*"fail"')
_OPTION_LIST: Final = re.compile("(ARGS|FLAGS|OPTIONS|OPTS)$")
"""The usual names of variables that hold options."""
_SHORT_OPTIONS: Final = {"-pp": "--pipeline-parallel-size", "-n": "--nnodes", "-ac": "--attention-config"}
_STACK_HINTS: Final = {
    "--no-enable-prefix-caching": "With production-stack, set vllmConfig.enablePrefixCaching: true.",
}
"""The options that a stack writes by default, and how to stop that."""
_SLEEP: Final = re.compile(r"(?:exec )?(?:\S*/)?sleep (?P<count>\d{1,9}(?:\.\d+)?)(?P<unit>[smh]?) ?;?")
_UNIT_S: Final = {"": 1, "s": 1, "m": 60, "h": 3600}


class Excluded(InvalidArgument):
    """Raised for an engine that cannot use the connector, and that keeps working beside connected ones."""


class Reporter(NamedTuple):
    """The functions that print a warning, and a note that needs no action."""

    warn: Callable[[str], None]
    note: Callable[[str], None]


def enable_connector(container: Object, reporter: Reporter, *, uses_entrypoint: bool) -> Engine | None:
    """Add the connector's options to a container, and return the engine that it runs, if any.

    ``uses_entrypoint`` tells whether a container without a command runs its image's entrypoint.

    Raises:
        Excluded: the container was left unchanged.
        InvalidArgument: the engine has another connector, or would not receive the options.
    """
    launches = list(_launches(container, uses_entrypoint=uses_entrypoint))
    if not launches:
        return None
    _require_visible_connector(launches, container)
    insertions: list[Insertion] = []
    arguments: list[str] = []
    for launch in launches:
        insertions += _check_and_combine(launch, container)
        options = _missing_options(launch, reporter.warn)
        if launch.command.end is None:
            arguments = options
        elif options:
            insertions.append(_add_to_script(launch, container, options))
        _report_limits(launch, container, reporter)
    insert_all(insertions)
    if arguments:
        entries(container, "args").extend(arguments)
    if not all(launch.is_connected for launch in _launches(container, uses_entrypoint=uses_entrypoint)):
        raise InvalidArgument(
            "its script would not pass the connector's options to the engine",
            hint="Add them to the script (docs/engines.md). Then run this again.",
        )
    engine = launches[0].engine
    if engine is DYNAMO_VLLM and "NixlConnector" in str(container) and not find(container, "env", NIXL_HOST["name"]):
        entries(container, "env").append(deepcopy(NIXL_HOST))
    return engine


def shutdown_timeout_s(container: Object) -> int:
    """Return the longest shutdown timeout that a container may pass to vLLM, or 0 if none can be read."""
    options = (option for command in commands_of(container) for option in _options(command.words))
    values = [plain(value) for name, value in options if name == SHUTDOWN_OPTION]
    return max((int(value) for value in values if re.fullmatch("[0-9]{1,9}", value)), default=0)


def sleep_duration_s(action: Object) -> int | None:
    """Return the duration of a hook's ``exec`` action, or None unless its command only sleeps."""
    words = [str(word) for word in action["command"]]
    position = script_position(words)
    command = " ".join(words) if position is None else words[position]
    sleep = _SLEEP.fullmatch(" ".join(command.split()))
    if sleep is None:
        return None
    return math.ceil(float(sleep["count"]) * _UNIT_S[sleep["unit"]])


class _Launch:
    """A command that starts an engine."""

    def __init__(self, engine: Engine, command: Command) -> None:
        self.engine = engine
        self.command = command
        self.options = dict(_options(command.words))
        """The value of each option. As in the engines' parsers, the last one counts."""
        modes = [f"{name}={value}" for name, value in command.environ.items() if name.endswith("_DISAGGREGATION_MODE")]
        self.settings = " ".join([*command.arguments, *modes])
        """The arguments, and the variables from which Dynamo takes options."""
        self.given = {name.partition(".")[0].replace("--no-", "--") for name in self.options}
        self.is_connected = any(_CONNECTED.search(plain(value)) for value in self.options.values())

    def flags(self) -> dict[str, str | None]:
        """Return the options with their values, or None where the manifest has none."""
        values = {name: plain(value) for name, value in self.options.items()}
        return {name: None if value in ("", UNKNOWN) else value for name, value in values.items()}


def _launches(container: Object, *, uses_entrypoint: bool) -> Iterator[_Launch]:
    runs_entrypoint = uses_entrypoint and not container.get("command")
    for command in commands_of(container):
        engine = engine_of(command.arguments)
        if engine is None and runs_entrypoint and command.end is None and images.starts_vllm(container):
            engine = VLLM
        if engine is not None and not _only_prints(command):
            yield _Launch(engine, command)


def _only_prints(command: Command) -> bool:
    return command.arguments[:1] in (["echo"], ["printf"])


def _options(words: Sequence[Text]) -> Iterator[tuple[str, Text]]:
    """Yield each option's long name, with dashes, and the text that may be its value."""
    for word, following in pairwise([*words, []]):
        written, equals, _ = plain(word).partition("=")
        name = _SHORT_OPTIONS.get(written, written).replace("_", "-")
        if not name.startswith("--"):
            continue
        if equals:
            yield name, word[len(written) + 1 :]
        else:
            yield name, [] if plain(following).startswith("--") else following


def _require_visible_connector(launches: Sequence[_Launch], container: Object) -> None:
    """Check that no connector reaches an engine indirectly, where the added option would override it."""
    if any(TRANSFER_OPTION in launch.given for launch in launches):
        return
    for command in commands_of(container):
        value = dict(_options(command.words)).get(TRANSFER_OPTION, [])
        if "kv_connector" in plain(value) and not _only_prints(command):
            raise InvalidArgument(
                f"its script passes {TRANSFER_OPTION} to {command.arguments[0]}, which may pass it on to the engine",
                hint="Write the option into the engine's command.",
            )


def _check_and_combine(launch: _Launch, container: Object) -> list[Insertion]:
    """Return the changes that add p2pkv to the engine's own connector, if it has one.

    Raises:
        Excluded, InvalidArgument: the engine would not share. The error lists every reason.
    """
    for exclusion in launch.engine.exclusions:
        if exclusion.applies_to(launch.settings) and not launch.is_connected:
            raise Excluded(exclusion.reason)
    reasons = _unsupported(launch, container)
    try:
        insertions = _combine(launch)
        _require_variables(launch, container)
    except InvalidArgument as error:
        raise InvalidArgument(**_explanation([Unsupported(error.message, error.hint), *reasons])) from None
    if reasons:
        raise Excluded(**_explanation(reasons))
    return insertions


def _explanation(reasons: list[Unsupported]) -> dict[str, str]:
    return {"message": "; ".join(each.reason for each in reasons), "hint": " ".join(each.hint for each in reasons)}


def _unsupported(launch: _Launch, container: Object) -> list[Unsupported]:
    """Return the reasons why vLLM would serve without sharing, or not start with the connector."""
    if not launch.engine.is_vllm:
        return []
    reasons = []
    uses_other_connector = "P2PKVOffloadingConnector" in launch.settings or "P2PKVTier" in launch.settings
    if not uses_other_connector:
        environ = launch.command.environ
        if container.get("envFrom"):  # which may supply the variable that a setting needs
            environ = {"PYTHONHASHSEED": UNKNOWN} | environ
        for reason, hint in unsupported(settings_of(launch.flags(), environ)):
            stack_hints = [text for option, text in _STACK_HINTS.items() if option in reason]
            reasons.append(Unsupported(reason, " ".join([hint, *stack_hints])))
    return reasons + images.unsupported(container)


def _combine(launch: _Launch) -> list[Insertion]:
    if launch.is_connected:
        return []
    engine = launch.engine
    conflicts = sorted(launch.given.intersection(engine.conflicts) - {TRANSFER_OPTION})
    if conflicts:
        raise InvalidArgument(f"it already has {conflicts[0]}", hint="Remove that option, and run this again.")
    if engine.is_vllm and TRANSFER_OPTION in launch.given:
        # vLLM lets options such as --kv-transfer-config.kv_role replace the whole value.
        has_dotted_options = any(name.startswith(f"{TRANSFER_OPTION}.") for name in launch.options)
        return transfer_configs.add_connector([] if has_dotted_options else launch.options[TRANSFER_OPTION])
    if engine is DYNAMO_VLLM and _PREFILL.search(launch.settings):
        raise InvalidArgument(
            f"it is a prefill worker without {TRANSFER_OPTION}",
            hint="Give it NixlConnector in that option, which hands the KV over. Then run this again.",
        )
    return []


def _require_variables(launch: _Launch, container: Object) -> None:
    """Check that a script keeps the variables that the pod will get for the package."""
    unchanged = next(commands_of({"env": container.get("env")})).environ
    for name, separator, item in (("PYTHONPATH", ":", "/p2pkv"), ("VLLM_PLUGINS", ",", "p2pkv")):
        if launch.command.environ.get(name) == unchanged.get(name):
            continue
        connected = container | {"env": [*(container.get("env") or []), {"name": name, "value": item}]}
        values = [each.command.environ[name] for each in _launches(connected, uses_entrypoint=False)]
        if not all(item in re.split(f"[ {separator}]", value) for value in values):
            raise InvalidArgument(f"its script replaces {name}", hint=f"Append {separator}{item} to that value.")


def _missing_options(launch: _Launch, warn: Callable[[str], None]) -> list[str]:
    engine = launch.engine
    if launch.is_connected and not engine.is_vllm:  # SGLang has several connectors, which exclude each other's options
        return []
    given = set(launch.given)
    if engine is DYNAMO_VLLM and TRANSFER_OPTION not in given and _DECODE.search(launch.settings):
        warn(f"this decode worker has no NixlConnector in {TRANSFER_OPTION}, so it prefills each prompt again")
    if "--headless" in given:  # it has no HTTP server
        given.add(DETAILS_OPTION)
    if "--config" in given:
        if TRANSFER_OPTION not in given:
            warn("the added options override any connector in its --config file")
        if engine is VLLM and SHUTDOWN_OPTION not in given:
            warn("set shutdown-timeout in its --config file, and allow for it in terminationGracePeriodSeconds")
        given.add(SHUTDOWN_OPTION)  # the file may allow more time
    return [word for option in engine.options if option[0] not in given for word in option]


def _add_to_script(launch: _Launch, container: Object, options: list[str]) -> Insertion:
    command = launch.command
    assert command.end is not None
    text = shlex.join(options)
    variable = find(container, "env", ADDITIONAL_ARGS) or {}
    script = command.end.field.parent[command.end.field.key]
    if command.evaluations == 1 and isinstance(variable.get("value"), str) and ADDITIONAL_ARGS in script:
        used = variable["value"].rstrip()
        return Insertion(Field(variable, "value"), len(used), f" {text}" if used else text)
    # An evaluated variable may end the command with a newline, or bring another connector that must take precedence.
    if command.evaluations:
        written = [plain(token) for token in command.tokens]
        for at, token in enumerate(command.tokens):
            is_own_option = written[at].startswith("--") and not token[0].is_variable
            if is_own_option and engine_of(written[:at]):
                return token[0].before(f"{text} ")
    for _ in range(command.evaluations):
        text = shlex.quote(text)
    return command.end.after(f" {text}")


def _report_limits(launch: _Launch, container: Object, reporter: Reporter) -> None:
    for variable in container.get("env") or []:
        if variable.get("valueFrom") and _OPTION_LIST.search(variable["name"]):
            reporter.warn(f"{variable['name']} uses valueFrom, so any connector or other option in it was not checked")
    for spelling in _unknown_options(launch, container):
        reporter.warn(f"{spelling} is only known in the pod, so any connector or other option in it was not checked")
    if not launch.engine.is_vllm:
        return
    settings = settings_of(launch.flags(), launch.command.environ)
    random_hashes = random_block_hashes(settings.hash_algorithm, settings.environ)
    if random_hashes is not None:
        reporter.warn(f"unless envFrom sets PYTHONHASHSEED, it does not share: {random_hashes.reason}")
    reason = lacks_direct_reads(settings)
    if reason:
        reporter.note(f"it shares without direct reads of its GPU memory, because {reason}")
    if not launch.is_connected and _FAIL_POLICY.search(launch.settings):
        reporter.note("its kv_load_failure_policy becomes recompute, so that an evicted block fails no request")


def _unknown_options(launch: _Launch, container: Object) -> Iterator[str]:
    """Yield the spelling of each word that stands where an option can, and comes from a command or from ``envFrom``."""
    for previous, word in pairwise(launch.command.words):
        is_value = plain(previous) == "serve" or re.fullmatch("-[^=]+", plain(previous)) is not None
        first = word[0] if plain(word) == UNKNOWN else None
        if first is None or is_value or first.start == first.end:  # a variable with valueFrom has no spelling
            continue
        spelling = plain(first.field.read()[first.start : first.end])
        if spelling.startswith(("$(", "`")) or container.get("envFrom"):
            yield spelling
