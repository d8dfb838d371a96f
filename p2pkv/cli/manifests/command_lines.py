"""Finds vLLM or SGLang in a container's arguments or shell script, and adds the options that enable the connector."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from p2pkv.cli.manifests.documents import Object, entries
from p2pkv.errors import InvalidArgument


class Engine(NamedTuple):
    """How to recognize an engine, and connect it.

    Attributes:
        program: the command that precedes ``serve``.
        modules: the modules that start the server with ``python -m``.
        conflicts: the options that select a connector or a cache backend.
        options: the options to add, each with its value if it has one. One that the user has set is skipped.
    """

    program: str
    modules: tuple[str, ...]
    conflicts: tuple[str, ...]
    options: tuple[tuple[str, ...], ...]
    conflict_hint: str


VLLM: Final = Engine(
    "vllm",
    ("vllm.entrypoints.openai.api_server", "vllm.entrypoints.cli.main"),
    ("--kv-transfer-config", "--kv-offloading-size"),
    (
        ("--enable-prompt-tokens-details",),
        ("--kv-transfer-config", '{"kv_connector": "P2PKVConnector", "kv_role": "kv_both"}'),
    ),
    "Remove that option, or put both connectors into a MultiConnector (docs/engines.md). Then run this again.",
)
SGLANG: Final = Engine(
    "sglang",
    ("sglang.launch_server",),
    ("--hicache-storage-backend", "--hicache-storage-backend-extra-config", "--enable-unified-cache-external-linker",
     "--enable-lmcache", "--disable-radix-cache"),
    (
        ("--enable-metrics",),
        ("--enable-cache-report",),
        ("--page-size", "64"),
        ("--enable-hierarchical-cache",),
        ("--hicache-storage-backend", "dynamic"),
        (
            "--hicache-storage-backend-extra-config",
            '{"backend_name": "p2pkv", "module_path": "p2pkv.connectors.sglang", "class_name": "P2PKVStorage"}',
        ),
    ),
    "Remove that option, and run this again.",
)  # fmt: skip
SHELLS: Final = frozenset({"sh", "bash", "dash", "ash", "zsh"})

_CONNECTED: Final = re.compile(r"P2PKV[A-Z]|p2pkv\.connectors")
_VLLM_IMAGE: Final = re.compile(r"(^|/)vllm-(openai|cpu)[^/]*$")  # their entrypoint is the server
_SHELL_TOKEN: Final = re.compile(
    r"""
      [ \t]++ | \\\n | \#.*+
    | (?: \d*+[<>]++&? | &>++ ) [ \t]*+ (?: "[^"]*+" | [^\s;&|()"] )*+
    | (?P<word> (?: '[^']*+' | `[^`]*+` | \$\{[^{}]*+\} | \\.
                  | \$\( (?: [^()] | \([^()]*+\) )*+ \)
                  | " (?: \$\([^()]*+\) | \\(?s:.) | [^"\\] )*+ "
                  | (?!\$\() [^\s'"`\\;&|<>()] )++ )
    | (?P<end> [\n;&|()] )
    | (?P<unknown> . )
    """,
    re.VERBOSE,
)


def enable_connector(container: Object, warn: Callable[[str], None], *, uses_entrypoint: bool) -> bool:
    """Add the connector's options to a container, and return whether it runs an engine.

    ``uses_entrypoint`` tells whether a container without a command runs its image's entrypoint.

    Raises:
        InvalidArgument: the engine has another connector.
    """
    places = [
        (words, at) for key in ("command", "args") for words in [container.get(key) or []] for at in range(len(words))
    ]
    arguments = [str(words[at]) for words, at in places]
    if (position := _script_position(arguments)) is not None:
        (words, at), script, found = places[position], arguments[position], False
        for command, end in reversed(list(_simple_commands(script))):
            executed = _evaluated(command) if "eval" in command else command
            if command[0] not in ("echo", "printf") and (engine := _engine_of(executed)):
                options = _missing_options(engine, executed, _variables(container, script), warn)
                if "eval" in command:  # the shell parses them twice
                    options = list(map(shlex.quote, options))
                found, words[at] = True, " ".join([words[at][:end], *map(shlex.quote, options)]) + words[at][end:]
        if found and re.search(r"\bPYTHONPATH=(?!\S*(PYTHONPATH|/p2pkv))", script):
            raise InvalidArgument("its script replaces PYTHONPATH", hint="Append :$PYTHONPATH to that value.")
        if found or not re.search(r"\$\{?@", script):  # otherwise the script may run its own arguments
            return found
    by_entrypoint = (
        uses_entrypoint and not container.get("command") and _VLLM_IMAGE.search(container.get("image") or "")
    )
    if (engine := _engine_of(arguments) or (VLLM if by_entrypoint else None)) is None:
        return False
    if options := _missing_options(engine, arguments, _variables(container, " ".join(arguments)), warn):
        entries(container, "args").extend(options)
    return True


def _script_position(arguments: Sequence[str]) -> int | None:
    """Return the index of SCRIPT in ``sh -c SCRIPT``."""
    is_shell = has_script = False
    for at, argument in enumerate(arguments):
        if has_script and not argument.startswith("-"):
            return at
        is_shell |= argument.rpartition("/")[2] in SHELLS
        has_script |= is_shell and re.fullmatch("-[a-z]+", argument) is not None and "c" in argument
    return None


def _simple_commands(script: str) -> Iterator[tuple[list[str], int]]:
    """Yield each command's words, and the offset of its end. Stops at syntax that it does not know."""
    words: list[str] = []
    end = 0
    for token in _SHELL_TOKEN.finditer(script + "\n\n"):
        if token["unknown"]:
            return
        if token["word"]:
            words.append(token["word"].strip("'\""))
            end = token.end()
        elif token["end"] and words:
            yield words, end
            words = []


def _evaluated(command: Sequence[str]) -> list[str]:
    """Return the words that ``eval`` runs, if they are one command that would receive further arguments."""
    text = " ".join(command[command.index("eval") + 1 :]).replace("\\\n", "")
    return [] if re.search(r"[\n;&|#]", text) else text.split()


def _engine_of(words: Sequence[str]) -> Engine | None:
    for first, second in pairwise(words):
        for engine in (VLLM, SGLANG):
            if (first.rpartition("/")[2], second) == (engine.program, "serve") or (
                first == "-m" and second in engine.modules
            ):
                return engine
    return None


def _variables(container: Object, text: str) -> list[str]:
    """Return the values of the variables that a command line or script uses or assigns, which may hold options."""
    used = set(re.findall(r"\$[({]?(\w+)", text))
    values = [str(each.get("value", "")) for each in container.get("env") or [] if each["name"] in used]
    return values + re.findall(r"""(?m)^[ \t]*(?:export )?\w+\+?=(\([^)]*|'[^']*|".*)""", text)


def _missing_options(
    engine: Engine, words: Sequence[str], variables: Sequence[str], warn: Callable[[str], None]
) -> list[str]:
    text = " ".join([*words, *variables])
    given = {each.replace("_", "-").replace("--no-", "--") for each in re.findall(r"--[\w-]+", text)}
    if conflicts := sorted(given.intersection(engine.conflicts)):
        if _CONNECTED.search(text):
            return []
        raise InvalidArgument(f"it already has {conflicts[0]}", hint=engine.conflict_hint)
    if "--config" in given:
        warn("the added options override any connector in its --config file")
    return [word for option in engine.options if option[0] not in given for word in option]
