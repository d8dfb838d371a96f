"""Determines which files a vLLM engine reads, and keeps the record of their state with its configuration.

vLLM pickles its configuration for the engine core and the workers, so they all get the front end's record. A record is
valid only where the same paths lead to the same files, so a process on another host adds its own.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Any, Final

import msgspec

from p2pkv.connectors.identity.files.content import code_repositories
from p2pkv.connectors.identity.files.model import ModelFiles
from p2pkv.connectors.identity.files.record import Record, file_view
from p2pkv.connectors.identity.files.source import Part, Source
from p2pkv.connectors.vllm.common.config_fields import caching_drafter, named_paths

_RECORDS: Final = "p2pkv_records"


def keep_record(config: Any, record: Record) -> None:
    """Attach this host's record to a ``VllmConfig``. It has only built-in types, which any process can unpickle."""
    vars(config.model_config).setdefault(_RECORDS, {})[file_view()] = msgspec.to_builtins(record)


def has_record(config: Any) -> bool:
    """Return whether a ``VllmConfig`` has a record for this host."""
    return file_view() in getattr(config.model_config, _RECORDS, ())


def record_of(config: Any) -> Record:
    """Return the state of the files before the engine read them, also if vLLM has not loaded p2pkv's plugin."""
    if has_record(config):
        return msgspec.convert(getattr(config.model_config, _RECORDS)[file_view()], Record)
    return Record.at_process_start(with_parent=True)


def source_of(model_config: Any, load_config: Any) -> Source:
    """Return the source of a target or draft model."""
    load_format = getattr(load_config, "load_format", "auto")
    return Source(
        str(model_config.model),
        getattr(model_config, "revision", None),
        getattr(load_config, "download_dir", None),
        str(getattr(load_format, "value", load_format)).lower(),
    )


def model_files(config: Any, secondary: Iterable[tuple[str, str | None]] = ()) -> ModelFiles:
    """Return the sources that a ``VllmConfig`` names.

    Args:
        secondary: the names and revisions of further weights that the model's class has loaded.
    """
    model = config.model_config
    main = source_of(model, config.load_config)
    others: dict[str, Source] = {}
    if model.tokenizer:
        others["tokenizer"] = Source(model.tokenizer, model.tokenizer_revision, part=Part.NO_WEIGHTS)
    if model.hf_config_path:
        revision = getattr(model, "_hf_config_revision", None) or model.revision
        others["hf_config_path"] = Source(model.hf_config_path, revision, part=Part.NO_WEIGHTS)
    if (drafter := caching_drafter(config)) is not None and drafter.draft_model_config is not None:
        loading = getattr(drafter, "draft_load_config", None) or config.load_config
        others["draft_model"] = source_of(drafter.draft_model_config, loading)
    further = [main._replace(name=name, revision=revision) for name, revision in secondary]
    further += [Source(path, part=Part.ANY) for path in named_paths(config)]
    others |= {f"source{number}": each for number, each in enumerate(further, 1)}
    return ModelFiles(
        main,
        {role: each for role, each in others.items() if each[:2] != main[:2]},
        bool(model.trust_remote_code),
        model.code_revision,
        tuple(code_repositories(json.dumps(getattr(model.hf_config, "auto_map", None), default=str))),
    )
