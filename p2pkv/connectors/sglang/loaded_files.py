"""Determines which files SGLang reads, and keeps the record of their state before it did."""

from __future__ import annotations

from typing import Any, Final

import msgspec
from sglang.srt.runtime_context import get_server_args

from p2pkv.connectors.identity.files.model import ModelFiles
from p2pkv.connectors.identity.files.record import Record, file_view
from p2pkv.connectors.identity.files.source import Part, Source
from p2pkv.connectors.sglang.arguments import Arguments, launch_arguments, named_paths
from p2pkv.connectors.sglang.environment import plugin_sources

_RECORDS: Final = "_p2pkv_records"
DAEMON_FORMAT: Final = "ipc_cache"
"""The load format that SGLang uses in place of the given one if the weights come from its weight cache daemon."""


def keep_record(server_args: Any) -> None:
    """Record the files, and attach the record to the arguments that SGLang's launcher passes to its schedulers."""
    arguments = launch_arguments(server_args)
    sources = model_files(arguments, is_recorded=True).sources()
    sources += [adapter_source(adapter.lora_path) for adapter in arguments["lora_paths"] or ()]
    setattr(server_args, _RECORDS, {file_view(): msgspec.to_builtins(Record.take(sources))})


def launch_record() -> Record | None:
    """Return the launcher's record, or None if the launcher is on another host or has not loaded p2pkv's plugin."""
    encoded = getattr(get_server_args(), _RECORDS, {}).get(file_view())
    return None if encoded is None else msgspec.convert(encoded, Record)


def adapter_source(path: str) -> Source:
    """Return the source of an adapter in ``--lora-paths``."""
    return Source(path, part=Part.ANY)


def model_files(arguments: Arguments, *, is_recorded: bool = False) -> ModelFiles:
    """Return the sources that SGLang's arguments and plugins name.

    Args:
        is_recorded: whether the launcher records the files, which it does before it starts a weight cache daemon.
    """
    # Any other daemon has read the files at an unknown time, so they may have been replaced since.
    daemon_mode = arguments["weight_cache_mode"]
    has_own_daemon = daemon_mode == "daemon" and not arguments["weight_cache_socket"]
    loads_files = daemon_mode == "off" or (has_own_daemon and is_recorded)

    def weights_source(name: str, revision: str | None, load_format: object) -> Source:
        format_name = str(getattr(load_format, "value", load_format)).lower()
        return Source(name, revision, arguments["download_dir"], format_name if loads_files else DAEMON_FORMAT)

    main = weights_source(arguments["model_path"], arguments["revision"], arguments["load_format"])
    others = {}
    tokenizer = arguments["tokenizer_path"]
    if tokenizer and tokenizer != main.name:
        others["tokenizer"] = Source(tokenizer, main.revision, part=Part.NO_WEIGHTS)
    if arguments["speculative_draft_model_path"]:
        draft = weights_source(
            arguments["speculative_draft_model_path"],
            arguments["speculative_draft_model_revision"],
            arguments["speculative_draft_load_format"] or arguments["load_format"],
        )
        if _with_branch(draft) != _with_branch(main):
            others["draft_model"] = draft
    for role, path in named_paths(arguments).items():
        others[role] = Source(path, part=Part.ANY)
    return ModelFiles(main, others | plugin_sources(), bool(arguments["trust_remote_code"]))


def _with_branch(source: Source) -> Source:
    return source._replace(revision=source.revision or "main")
