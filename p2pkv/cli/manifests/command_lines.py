"""Finds an engine in a container's arguments or shell script, and adds the options that enable the connector."""

from __future__ import annotations

import math
import re
import shlex
from collections.abc import Callable, Iterator, Sequence
from copy import deepcopy
from itertools import pairwise
from typing import Final, NamedTuple

from p2pkv.cli.manifests import images, sglang, transfer_configs
from p2pkv.cli.manifests.config_maps import ConfigMaps
from p2pkv.cli.manifests.documents import Object, entries, find
from p2pkv.cli.manifests.engines import (
    DYNAMO_VLLM,
    SHUTDOWN_OPTION,
    TRANSFER_OPTION,
    VLLM,
    Engine,
    engine_of,
)
from p2pkv.cli.manifests.quoting import UNKNOWN, Character, Field, Insertion, Text, insert_all, plain
from p2pkv.cli.manifests.shell import Command, commands_of, script_position
from p2pkv.connectors.vllm.common.unsupported import (
    Unsupported,
    lacks_direct_reads,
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
_SHELL_WORD: Final = r"""(?:"[^"]*+"|'[^']*+'|`[^`]*+`|\$\((?:[^()]|\([^()]*+\))*+\)|[^\s;&|])*+"""
SEARCH_LISTS: Final = (("PYTHONPATH", ":", "/p2pkv"), ("VLLM_PLUGINS", ",", "p2pkv"))
"""Each variable through which an engine finds the connector, its separator, and the item that it needs.

Without ``VLLM_PLUGINS``, vLLM loads all plugins.
"""

_OTHER_CONNECTOR: Final = re.compile(r"kv_connector\W+(?!P2PKV|MultiConnector)\w")
_COMMENT: Final = re.compile(r"(?:^|[ \t])#.*", re.MULTILINE)
_NO_PREFIX_CACHING: Final = "--no-enable-prefix-caching"
_DECISIVE_OPTIONS: Final = {
    TRANSFER_OPTION: _OTHER_CONNECTOR,
    _NO_PREFIX_CACHING: re.compile("no.enable.prefix.caching"),
    "--kv-offloading-size": re.compile("kv.offloading.size"),
}
"""The options that must not reach vLLM unseen, and how to recognize each in any text."""
_POOLING: Final = re.compile("--runner[ =]pooling|--(convert|task)[ =](embed|classify|score|reward)")
_PREFILL: Final = re.compile("disaggregation.mode[ =]prefill|--is-prefill-worker", re.IGNORECASE)
_DECODE: Final = re.compile("disaggregation.mode[ =]decode|--is-decode-worker", re.IGNORECASE)
_CONNECTED: Final = re.compile(r"P2PKV[A-Z]|p2pkv\.connectors")
_FAIL_POLICY: Final = re.compile(r'"kv_load_failure_policy"\s*:\s*"fail"')
_OPTION_LIST: Final = re.compile("(ARGS|FLAGS|OPTIONS|OPTS)$")
"""The usual names of variables that hold options."""
_SHORT_OPTIONS: Final = {"-pp": "--pipeline-parallel-size", "-n": "--nnodes", "-ac": "--attention-config"}
_STACK_HINTS: Final = {
    _NO_PREFIX_CACHING: "With production-stack, set vllmConfig.enablePrefixCaching: true.",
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


def enable_connector(
    pod: Object, container: Object, config_maps: ConfigMaps, reporter: Reporter, *, uses_entrypoint: bool
) -> Engine | None:
    """Add the connector's options to a container, and return the engine that it runs, if any.

    ``uses_entrypoint`` tells whether a container without a command runs its image's entrypoint.

    Raises:
        Excluded: the container was left unchanged.
        InvalidArgument: the engine has another connector, or would not receive the options.
    """
    resolved = config_maps.resolved(container)
    launches = list(_launches(resolved, uses_entrypoint=uses_entrypoint))
    if not launches:
        return None
    insertions: list[Insertion] = []
    arguments: list[str] = []
    for launch in launches:
        insertions += _check_and_combine(launch, resolved)
        options = _missing_options(launch, reporter.warn)
        if launch.command.end is None:
            arguments = options
        elif options:
            insertions.append(_add_to_script(launch, container, options))
        _report_limits(launch, resolved, reporter)
    engine = launches[0].engine
    _require_visible_options(launches, resolved, config_maps.files(pod, container))
    _require_variables(engine, resolved, reporter.warn)
    _require_outside_config_maps(insertions)
    for name in config_maps.missing(container):
        reporter.warn(f"the manifest lacks the ConfigMap {name} of its envFrom, so those variables were not checked")
    insert_all(insertions)
    if arguments:
        entries(container, "args").extend(arguments)
    for launch in _launches(config_maps.resolved(container), uses_entrypoint=uses_entrypoint):
        _require_options(launch)
    if engine is DYNAMO_VLLM and "NixlConnector" in str(container) and not find(container, "env", NIXL_HOST["name"]):
        entries(container, "env").append(deepcopy(NIXL_HOST))
    return engine


def unreadable_launch(container: Object) -> Excluded | None:
    """Return why a container's script seems to start an engine whose command cannot be changed, if so."""
    otherwise = "Or add the connector's options yourself (docs/engines.md), and pass --container."
    commands = [command.arguments for command in commands_of(container)]
    for arguments in commands:
        position = script_position(arguments)
        nested = "" if position is None else arguments[position]
        if _names_engine(nested) and not _CONNECTED.search(nested):
            return Excluded("its script starts the engine in a nested shell", hint=f"Start it directly. {otherwise}")
    script = _script_of(container)
    is_read = any(_names_engine(" ".join(arguments)) for arguments in commands)
    if is_read or _CONNECTED.search(script) or not _names_engine(re.sub(r"(?m)(^|\s)#.*", "", script)):
        return None
    if "\r" in script:
        return Excluded("its script has carriage returns, which a shell keeps in its words", hint="Use LF line ends.")
    return Excluded("the engine's command in its script cannot be read", hint=f"Start it directly. {otherwise}")


def _script_of(container: Object) -> str:
    return "\n".join(str(word) for key in ("command", "args") for word in container.get(key) or [])


def _names_engine(text: str) -> bool:
    return engine_of(re.findall(r"[\w./-]+", text)) is not None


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
        self.uses_offloading_connector = "P2PKVOffloadingConnector" in self.settings or "P2PKVTier" in self.settings

    def flags(self, *, are_certain: bool = False) -> dict[str, str | None]:
        """Return the options with their values, or None where the manifest has none.

        ``are_certain`` omits those that a script adds under a condition.
        """
        words = [word for word in self.command.words if not (are_certain and word and word[0].is_conditional)]
        values = {name: plain(value) for name, value in _options(words)}
        if self._enables_prefix_caching_last():
            values.pop(_NO_PREFIX_CACHING, None)
        return {name: None if value in ("", UNKNOWN) else value for name, value in values.items()}

    def sglang_choice(self) -> sglang.Choice:
        """Return how to connect an SGLang that is not connected yet."""
        has_unseen_options = "--config" in self.given or any(self.unknown_words())
        return sglang.choose(self.flags(), self.settings, has_unseen_options=has_unseen_options)

    def _enables_prefix_caching_last(self) -> bool:
        for word in reversed(self.command.words):
            name = plain(word).replace("_", "-")
            if name == _NO_PREFIX_CACHING:
                return False
            if name == "--enable-prefix-caching" and not word[0].is_conditional:
                return True
        return False

    def unknown_words(self) -> Iterator[Character]:
        """Yield the words that stand where an option can, and that only the pod knows."""
        for previous, word in pairwise(self.command.words):
            is_value = plain(previous) == "serve" or re.fullmatch("-[^=]+", plain(previous)) is not None
            is_flag = plain(previous).startswith(("--enable-", "--disable-", "--no-", "--trust-", "--enforce-"))
            if plain(word) == UNKNOWN and (is_flag or not is_value):
                yield word[0]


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


def _require_visible_options(launches: Sequence[_Launch], container: Object, files: dict[str, str]) -> None:
    """Check that no decisive option may reach vLLM indirectly. ``files`` has the text of the mounted ConfigMaps."""
    hint = "Write the option into the engine's command, or remove it."
    sources: dict[str, str] = {}
    for launch in launches:
        sources |= _indirect_sources(launch, container, files)
    for option, pattern in _DECISIVE_OPTIONS.items():
        if any(option in launch.options or not launch.engine.is_vllm for launch in launches):
            continue
        for command in commands_of(container):
            is_passed = option in dict(_options(command.words)) and pattern.search(" ".join(command.arguments))
            if is_passed and not _only_prints(command):
                program = command.arguments[0]
                raise InvalidArgument(
                    f"its script passes {option} to {program}, which may pass it on to the engine", hint=hint
                )
        for source, text in sources.items():
            if pattern.search(text):
                raise InvalidArgument(f"{source} has {option}, which may reach the engine indirectly", hint=hint)


def _indirect_sources(launch: _Launch, container: Object, files: dict[str, str]) -> dict[str, str]:
    """Return the texts from which an engine may get further options, by their descriptions."""
    spellings = [_spelling(word) for word in launch.unknown_words()]
    if not spellings and "--config" not in launch.given and "xargs" not in launch.command.arguments:
        return {}
    words = [word for command in commands_of(container) for word in command.arguments]
    variables = {f"the variable {name}": value for name, value in launch.command.environ.items()}
    config_maps = {f"the ConfigMap {name}": _COMMENT.sub("", text) for name, text in files.items()}
    return variables | config_maps | {"its script": " ".join(words + spellings)}


def _spelling(character: Character) -> str:
    """Return the text that produced a character. A variable with ``valueFrom`` has none."""
    if character.start == character.end:
        return ""
    return str(character.field.parent[character.field.key])[character.start : character.end]


def _require_outside_config_maps(insertions: list[Insertion]) -> None:
    for insertion in insertions:
        variable = insertion.field.parent
        if isinstance(variable, dict) and "configMap" in variable:
            raise InvalidArgument(
                f"the options in {variable['name']} must change, but come from the ConfigMap {variable['configMap']}",
                hint="Give that variable a literal value under env.",
            )


def _require_options(launch: _Launch) -> None:
    """Check that a changed command has every added option."""
    missing = _missing_options(launch, lambda _: None)
    if missing or not launch.is_connected:
        raise InvalidArgument(
            "its script would not pass the connector's options to the engine",
            hint=f"Add {shlex.join(missing) or 'them'} to the engine's command (docs/engines.md). Then run this again.",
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
    except InvalidArgument as error:
        raise InvalidArgument(**_explanation([Unsupported(error.message, error.hint), *reasons])) from None
    if reasons:
        raise Excluded(**_explanation(reasons))
    return insertions


def _explanation(reasons: list[Unsupported]) -> dict[str, str]:
    return {"message": "; ".join(each.reason for each in reasons), "hint": " ".join(each.hint for each in reasons)}


def _unsupported(launch: _Launch, container: Object) -> list[Unsupported]:
    """Return the reasons why an engine would serve without sharing, or not start with the connector."""
    if not launch.engine.is_vllm:
        obstacle = "" if launch.is_connected else launch.sglang_choice().obstacle
        return [Unsupported(obstacle, "Remove one of these options.")] if obstacle else []
    reasons = []
    if not launch.uses_offloading_connector:
        environ = launch.command.environ
        if container.get("envFrom"):  # which may supply the variable that a setting needs
            environ = {"PYTHONHASHSEED": UNKNOWN} | environ
        for reason, hint in unsupported(settings_of(launch.flags(are_certain=True), environ)):
            stack_hints = [text for option, text in _STACK_HINTS.items() if option in reason]
            reasons.append(Unsupported(reason, " ".join([hint, *stack_hints])))
    return reasons + images.unsupported(container)


def _combine(launch: _Launch) -> list[Insertion]:
    if launch.is_connected:
        return []
    engine = launch.engine
    given = set(launch.given) - {"--kv-offloading-size"}  # the list of unsupported settings has it
    conflicts = sorted(given.intersection(engine.conflicts) - {TRANSFER_OPTION})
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


def _require_variables(engine: Engine, container: Object, warn: Callable[[str], None]) -> None:
    """Check that a command keeps the variables that the pod will get for the package."""
    for name, separator, item in SEARCH_LISTS:
        is_required = name == "PYTHONPATH"
        if not is_required and not engine.is_vllm:
            continue
        assigned = re.findall(rf"\b{name}=({_SHELL_WORD})", _script_of(container))
        replacements = [value for value in assigned if not re.search(rf"\b{name}\b", value)]
        is_edited = len(replacements) < len(assigned)  # perhaps in a way that the prediction cannot follow
        may_be_replaced = any(item not in value for value in replacements)
        hint = f"Append {separator}{item} to that value."
        added = [{"name": name, "value": item}] if is_required or find(container, "env", name) else []
        for launch in _launches(container | {"env": container["env"] + added}, uses_entrypoint=False):
            value = launch.command.environ.get(name)
            if value is None and is_required:
                raise InvalidArgument(f"its command unsets {name}", hint=f"Set it to {item} instead.")
            may_keep_item = UNKNOWN in (value or "") and is_edited
            if value is not None and not may_keep_item and item not in re.split(f"[ {separator}]", value):
                raise InvalidArgument(f"its command replaces {name}", hint=hint)
        if is_required and may_be_replaced:
            warn(f"its script sets {name}; if that applies to the engine, it cannot import the connector. {hint}")


def _missing_options(launch: _Launch, warn: Callable[[str], None]) -> list[str]:
    engine = launch.engine
    if launch.is_connected and not engine.is_vllm:  # SGLang has several connectors, which exclude each other's options
        return []
    given = set(launch.given)
    if engine is DYNAMO_VLLM and TRANSFER_OPTION not in given and _DECODE.search(launch.settings):
        warn(f"this decode worker has no NixlConnector in {TRANSFER_OPTION}, so it prefills each prompt again")
    if "--config" in given:
        if TRANSFER_OPTION not in given:
            warn("the added options override any connector in its --config file")
        if engine is VLLM and SHUTDOWN_OPTION not in given:
            warn("set shutdown-timeout in its --config file, and allow for it in terminationGracePeriodSeconds")
        given.add(SHUTDOWN_OPTION)  # the file may allow more time
    options = engine.options + (launch.sglang_choice().options if engine.is_sglang else ())
    words = [word for option in options if option[0] not in given for word in option]
    return [word.replace(" ", "") for word in words] if engine.is_dynamo_worker else words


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
    for source in dict.fromkeys(_unchecked_sources(launch, container)):
        reporter.warn(f"{source}, so any connector or other option in it was not checked")
    if launch.engine.is_sglang and not launch.is_connected:
        choice = launch.sglang_choice()
        for text in choice.notes:
            reporter.note(text)
        for text in choice.warnings:
            reporter.warn(text)
    if not launch.engine.is_vllm:
        return
    settings = settings_of(launch.flags(), launch.command.environ)
    for reason, hint in [] if launch.uses_offloading_connector else unsupported(settings):
        reporter.warn(f"depending on its variables, it may not share: {reason}. {hint}")
    if images.has_old_tag(container):
        reporter.warn(f"the vLLM of {container['image']} may be too old. {images.USE_NEWER_VLLM}")
    reason = lacks_direct_reads(settings)
    is_expandable = "expandable_segments:True" in settings.environ.get("PYTORCH_CUDA_ALLOC_CONF", "")
    if is_expandable and not settings.has_cumem_allocator and _OTHER_CONNECTOR.search(launch.settings):
        reporter.warn(
            "with or without p2pkv, vLLM refuses to start its other connector with expandable_segments:True; "
            "add --enable-cumem-allocator"
        )
    elif reason:
        reporter.note(f"it shares without direct reads of its GPU memory, because {reason}")
    if _POOLING.search(launch.settings):
        reporter.warn("a pooling model shares only if vLLM keeps its prefix cache on (docs/models.md)")
    if not launch.is_connected and _FAIL_POLICY.search(launch.settings):
        reporter.note("its kv_load_failure_policy becomes recompute, so that an evicted block fails no request")


def _unchecked_sources(launch: _Launch, container: Object) -> Iterator[str]:
    """Yield a description of each variable or command that may supply options, and that only the pod knows."""
    for variable in container["env"]:
        if variable.get("valueFrom") and _OPTION_LIST.search(variable["name"]):
            yield f"{variable['name']} uses valueFrom"
    for word in launch.unknown_words():
        spelling = _spelling(word)
        if not spelling:
            yield f"{word.field.parent['name']} uses valueFrom"
        elif spelling.startswith(("$(", "`")) or not spelling.startswith("$") or container.get("envFrom"):
            yield f"{spelling} is only known in the pod"
