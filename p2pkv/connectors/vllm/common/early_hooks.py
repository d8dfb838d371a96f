"""The hooks that p2pkv's plugin installs before vLLM reads a model. They do nothing for an engine without p2pkv."""

from __future__ import annotations

import contextlib
import functools
import logging
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from vllm.config import VllmConfig
from vllm.engine.arg_utils import EngineArgs

from p2pkv.connectors.identity.files.model import ModelFiles
from p2pkv.connectors.identity.files.record import Record
from p2pkv.connectors.identity.files.source import Part, Source
from p2pkv.connectors.vllm.common import client_inputs, transfer_config
from p2pkv.connectors.vllm.common.introspection import find_in_callers
from p2pkv.connectors.vllm.common.loaded_files import has_record, keep_record, model_files
from p2pkv.connectors.vllm.common.media_hashes import hook_front_end
from p2pkv.connectors.vllm.common.options import configured_connectors, paged_connector_options
from p2pkv.connectors.vllm.common.unsupported import REPLACED_BY_OFFLOADING

logger = logging.getLogger("vllm.p2pkv")

MAY_USE_P2PKV: Final = re.compile("p2pkv|lmcache|aibrix", re.IGNORECASE)


def install() -> None:
    """Prepare the engine that is starting in this process, and those that it configures."""
    with _logged("keep vLLM from accepting clients' embeddings"):
        client_inputs.install()
    with _logged("adapt vLLM's defaults for KV connectors"):
        transfer_config.install()
    _hook_configuration()
    # Only an engine core or a worker has a configuration by now.
    config = find_in_callers("vllm_config", lambda value: isinstance(value, VllmConfig))
    if config is None:
        return
    _hook_cache_sizing(config)
    _hook_stop_signal(config, is_front_end=False)
    if MAY_USE_P2PKV.search(repr(config.kv_transfer_config)) and not has_record(config):
        keep_record(config, Record.take(_sources(model_files(config), config.kv_transfer_config)))


def _hook_cache_sizing(config: VllmConfig) -> None:
    with _logged("withhold GPU memory to register the arena"):
        if paged_connector_options(config) is not None and config.device_config.device_type == "cuda":
            from p2pkv.connectors.vllm.common import cache_sizing  # other engines need not import the client

            cache_sizing.install()


def _hook_stop_signal(config: VllmConfig, *, is_front_end: bool) -> None:
    with _logged("pass the front end's stop signal on to the engine core"):
        if paged_connector_options(config) is not None:
            from p2pkv.connectors.vllm.common import stop_signal  # it imports vLLM's engine core

            stop_signal.prepare_engine_cores()
            if is_front_end:
                stop_signal.prepare_front_end()


@functools.cache
def _hook_configuration() -> None:
    create = EngineArgs.create_engine_config

    @functools.wraps(create)
    def create_with_record(given: Any, *arguments: Any, **named: Any) -> Any:
        record = None
        with _logged("record the model's files"):
            if MAY_USE_P2PKV.search(repr(given.kv_transfer_config)):
                record = Record.take(_sources(_named_files(given), given.kv_transfer_config))
        had_connector = "'P2PKVConnector'" in repr(given.kv_transfer_config)  # before vLLM changes it in place
        config = create(given, *arguments, **named)
        if had_connector and config.cache_config.kv_offloading_size is not None:
            logger.error("p2pkv: this engine does not share, because %s. %s", *REPLACED_BY_OFFLOADING)
        with _logged("keep vLLM from accepting clients' token IDs"):
            client_inputs.ignore_forwarded_tokens(config)
        _hook_cache_sizing(config)  # vLLM does not load plugins again in this process, or in those that it forks
        _hook_stop_signal(config, is_front_end=True)
        if record is not None:
            with _logged("record the files that vLLM has found"):
                record = record.extended(_sources(model_files(config), config.kv_transfer_config))
            with _logged("prepare this engine's identity"):
                keep_record(config, record)
                transfer = vars(config.kv_transfer_config)
                own_options: list[Mapping[str, Any] | None] = list(_connector_options(transfer))
                for options in own_options or [None]:
                    hook_front_end(config, options)
        return config

    EngineArgs.create_engine_config = create_with_record


def _named_files(given: Any) -> ModelFiles:
    """Return the sources that vLLM's arguments name."""
    model = Source(str(given.model), given.revision, given.download_dir, str(given.load_format).lower())
    draft = given.speculative_config if isinstance(given.speculative_config, Mapping) else {}
    named = {
        "draft_model": (draft.get("model"), draft.get("revision"), Part.ALL),
        "tokenizer": (given.tokenizer, given.tokenizer_revision or given.revision, Part.NO_WEIGHTS),
        "hf_config_path": (given.hf_config_path, given.revision, Part.NO_WEIGHTS),
    }
    others = {}
    for role, (name, revision, part) in named.items():
        if name:
            download_dir = given.download_dir if part is Part.ALL else None
            others[role] = Source(str(name), revision, download_dir, part=part)
    return ModelFiles(model, others)


def _sources(files: ModelFiles, transfer: Any) -> list[Source]:
    """Return the sources to record, given the ``--kv-transfer-config``."""
    settings = transfer if isinstance(transfer, Mapping) else vars(transfer)
    return files.sources(has_revision=any(options.get("revision") for options in _connector_options(settings)))


def _connector_options(transfer: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    """Yield the options of each of p2pkv's connectors and tiers in a ``--kv-transfer-config``."""
    for name, options in configured_connectors(transfer):
        tiers = [tier for tier in options.get("secondary_tiers") or () if tier.get("type") == "P2PKVTier"]
        if name.startswith("P2PKV"):
            yield {**(tiers[0] if tiers else {}), **options}
        else:
            yield from tiers


@contextlib.contextmanager
def _logged(operation: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # a changed vLLM may raise any type, and the engine must still start
        logger.warning("p2pkv: cannot %s: %r", operation, error)
