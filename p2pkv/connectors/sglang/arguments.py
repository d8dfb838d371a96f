"""Checks SGLang's version and server arguments: which ones affect KV values, and which ones p2pkv does not support.

An argument counts unless ``harmless_arguments`` lists it. Those in the first three tables below share one item, which
identifies stored blocks, so these tables must not change. Any other gets its own item if it differs from its default.
"""

from __future__ import annotations

import contextlib
import importlib.metadata
import json
import os
from collections.abc import Mapping
from typing import Any, Final

import msgspec
import torch
from sglang.srt.runtime_context import get_context, get_model, get_server_args, get_serving, get_spec
from sglang.srt.speculative.spec_info import SpeculativeAlgorithm

from p2pkv.connectors.identity.architecture import gpu_architecture
from p2pkv.connectors.identity.format_items import digest
from p2pkv.connectors.link.checks import CheckFailed
from p2pkv.connectors.link.store import log
from p2pkv.connectors.sglang.environment import environment_items
from p2pkv.connectors.sglang.harmless_arguments import HARMLESS_ARGUMENTS, HARMLESS_LOADER_OPTIONS, HARMLESS_VALUES
from p2pkv.errors import ConfigError
from p2pkv.index.key_recipe import SGLANG, SGLANG_BIGRAMS, SGLANG_TOKENS, KeyRecipe

TESTED: Final = ("0.5.23", "1.0.1", "1.0.2")
SUPPORTED: Final = " or ".join(TESTED)

Arguments = Mapping[str, Any]
"""The values of all server arguments by name, after SGLang has filled in those that it selects itself."""

AFFECTS_KV: Final = (
    "context_length", "is_embedding", "model_impl", "json_model_override_args", "dtype", "quantization",
    "kv_cache_dtype", "qsa_indexer_dtype", "modelopt_quant", "modelopt_checkpoint_restore_path", "rl_quant_profile",
    "decrypted_config_file", "speculative_algorithm",
)  # fmt: skip
"""The arguments that define the model."""
EXECUTION_AFFECTS_KV: Final = (
    "enable_deterministic_inference", "rl_on_policy_target", "dllm_algorithm", "dllm_algorithm_config",
    "mamba_ssm_dtype", "enable_int8_mamba_checkpoint", "kt_weight_path", "kt_method",
    "kt_max_deferred_experts_per_token", "enable_scattered_sconv", "enable_encoder_swa_bounded_replay",
    "enable_decoder_swa_bounded_replay", "enable_deepseek_v4_fp4_indexer", "enable_precise_embedding_interpolation",
)  # fmt: skip
"""SGLang execution arguments that change KV values by more than rounding error, or that enable deterministic inference.
"""
AFFECTS_KV_IF_SET: Final = (
    "model.training_free_loop", "model.inkling2_loop_num_passes", "model.inkling2_loop_share_cache",
    "model.indexer_kv_cache_dtype", "exec.kernel.enable_fp4_indexer", "exec.kernel.enable_dsa_fp4_indexer",
    "exec.kernel.enable_flashindexer", "mm.disable_multimodal", "mm.enable_token_space_processor",
    "mm.mm_process_config", "parallel.enable_dsa_cache_layer_split", "spec.speculative_draft_kv_cache_dtype",
    "spec.speculative_draft_model_quantization",
)  # fmt: skip
"""SGLang arguments that affect KV cache values, but that some SGLang versions lack."""
BACKENDS: Final = (
    "attention_backend", "prefill_attention_backend", "decode_attention_backend", "dsa_prefill_backend",
    "dsa_decode_backend", "speculative_draft_attention_backend",
)  # fmt: skip
"""The arguments that name attention backends. SGLang fills in those that it selects itself."""
FILES: Final = (
    "quantization_param_path", "modelopt_checkpoint_restore_path", "decrypted_config_file",
    "decrypted_draft_config_file", "kt_weight_path", "dllm_algorithm_config", "uno_lora_path",
)  # fmt: skip
"""The arguments that point to further files which affect KV values."""
_IN_TABLES: Final = {
    path.rpartition(".")[2] for path in (*AFFECTS_KV, *EXECUTION_AFFECTS_KV, *AFFECTS_KV_IF_SET, *BACKENDS)
}

SLOT_RECORDS: Final = ("enable_return_routed_experts", "enable_return_indexer_topk", "enable_prefill_weight_versions")
"""The arguments with which SGLang keeps a record for each KV slot that only a forward pass writes.

Hidden states and input logprobs are not among them: SGLang returns those only for the tokens that a request computes.
"""


def launch_arguments(server_args: Any) -> dict[str, Any]:
    """Return the arguments of a ``ServerArgs``."""
    from sglang.srt.arg_groups.overrides import resolution_result

    return {name: resolution_result(server_args, name) for name in server_args.__struct_fields__}


def current_arguments() -> Arguments:
    """Return the arguments of this scheduler, which overrides some of them while it loads the model."""
    arguments = launch_arguments(get_server_args())
    for name in arguments:
        with contextlib.suppress(ValueError):  # a plugin's argument may belong to no section of the context
            arguments[name] = get_context().config_leaf(name)
    return arguments


def engine_items() -> dict[str, str]:
    """Return everything that affects this rank's KV values except its files, by name. Two engines share KV blocks only
    if all items are equal.
    """
    arguments = current_arguments()
    backends = [str(arguments.get(name) or "") for name in BACKENDS]
    items = {
        "gpu": gpu_architecture(),
        "attention": "+".join(backends).rstrip("+"),
        "arguments": _digest_of_tables(arguments),
        "transformers": importlib.metadata.version("transformers"),  # it builds the configuration and the processors
    }
    for field in msgspec.structs.fields(get_server_args()):
        if field.name in HARMLESS_ARGUMENTS or field.name in _IN_TABLES:
            continue
        value, paths = _comparable(field.name, arguments[field.name])
        has_content_item = field.name in FILES and bool(paths)
        if not has_content_item and not _is_default(field, value):
            # A text may be a secret.
            items[_flag(field.name)] = str(value) if isinstance(value, int | float) else digest(value)
    return items | environment_items()


def named_paths(arguments: Arguments) -> dict[str, str]:
    """Return the existing files and folders that the arguments which count point to, by role."""
    roles = {}
    for name in dict.fromkeys([*FILES, *arguments]):
        if name not in HARMLESS_ARGUMENTS:
            _, paths = _comparable(name, arguments.get(name))
            for number, path in enumerate(paths):
                roles[f"{name}_{number}" if number else name] = path
    return roles


def _digest_of_tables(arguments: Arguments) -> str:
    def value_of(name: str) -> object:
        comparable, paths = _comparable(name, arguments.get(name))
        return comparable if paths else arguments.get(name)

    values = [*map(value_of, AFFECTS_KV), torch.version.hip, *map(value_of, EXECUTION_AFFECTS_KV)]
    for path in AFFECTS_KV_IF_SET:
        value = value_of(path.rpartition(".")[2])
        if value:
            values.append((path, value))
    return digest(values)


def _comparable(name: str, value: object) -> tuple[object, list[str]]:
    """Return a form of an argument's value whose ``repr`` is equal in all processes, and the paths that it omits."""
    paths: list[str] = []
    is_input = os.path.exists if name in FILES else _is_file_or_model
    ignored_keys = HARMLESS_LOADER_OPTIONS if name == "model_loader_extra_config" else ()

    def convert(part: object) -> object:
        if isinstance(part, Mapping):
            return {key: convert(part[key]) for key in sorted(part, key=str) if key not in ignored_keys}
        if isinstance(part, set | frozenset):
            return convert(sorted(part, key=str))
        if isinstance(part, list | tuple):
            return [convert(element) for element in part]
        if isinstance(part, str) and is_input(part):
            paths.append(part)
            return "path"
        return part

    if isinstance(value, str) and value.lstrip().startswith("{"):
        with contextlib.suppress(ValueError, RecursionError):
            return convert(json.loads(value)), paths
    return convert(value), paths


def _is_file_or_model(text: str) -> bool:
    if "/" not in text and "." not in text:  # a word such as "auto" does not refer to the working directory
        return False
    configurations = [f"{text}/{prefix}config.json" for prefix in ("", "adapter_", "preprocessor_")]
    return any(map(os.path.isfile, [text, *configurations]))


def _is_default(field: msgspec.structs.FieldInfo, value: object) -> bool:
    default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
    comparable_default, _ = _comparable(field.name, default)
    return value == comparable_default or value in HARMLESS_VALUES.get(field.name, ())


def _flag(name: str) -> str:
    return "--" + name.replace("_", "-")


def require_no_hooks(arguments: Arguments) -> None:
    """Raise ``CheckFailed`` if the model runs forward hooks. Equal arguments do not prove that two hooks are equal,
    because a hook may read any file or keep state.
    """
    if arguments.get("forward_hooks"):
        raise CheckFailed("model_changed", "--forward-hooks may change KV values. Remove that flag to share.")


def slot_record_flags(arguments: Arguments) -> list[str]:
    """Return the flags with which a loaded page would come with the records of its slots' previous request."""
    unknown = [name for name in arguments if name.startswith("enable_return_") and name not in HARMLESS_ARGUMENTS]
    return [_flag(name) for name in (*SLOT_RECORDS, *unknown) if arguments.get(name)]


def key_recipe(page_tokens: int) -> KeyRecipe:
    """Return the parameters with which this SGLang engine hashes tokens into storage keys."""
    eagle = SpeculativeAlgorithm.from_string(get_spec().speculative_algorithm).is_eagle()
    elastic = current_arguments().get("elastic_ep_backend")
    return KeyRecipe(
        SGLANG,
        get_serving().served_model_name or get_model().model_path,
        page_tokens,
        SGLANG_BIGRAMS if eagle else SGLANG_TOKENS,
        problem="with --elastic-ep-backend SGLang's keys depend on its current size" if elastic else "",
    )


def check_engine(version: str) -> None:
    """Check that SGLang's server arguments are supported, and warn if the SGLang version is untested.

    Raises:
        ConfigError: an unsupported argument is set. p2pkv requires each key to identify one whole KV page of this rank.
    """
    if version.partition("+")[0] not in TESTED:
        log.warning(
            "p2pkv: tested with SGLang %s, but this is %s. Replicas share only if they agree on all its new arguments",
            SUPPORTED,
            version,
        )
    arguments = current_arguments()
    for enabled, flag in (
        (arguments.get("enable_kv_cache_sharding"), "--enable-kv-cache-sharding"),
        (arguments.get("cp_kv_layout"), "--cp-kv-layout"),
        (arguments.get("hicache_storage_key_scheme") == "unified", "--hicache-storage-key-scheme unified"),
    ):
        if enabled:
            raise ConfigError(f"p2pkv does not support SGLang's {flag}", hint="Remove that flag.")
