"""Compute the keys under which a real vLLM offloads a prompt's blocks. Runs under vLLM's interpreter.

    <venv with vLLM>/bin/python tests/e2e/vllm_keys_oracle.py < cases.json > keys.json

stdin: "cases" of tests/unit/agent/vectors/vllm_layouts.json, each with the "tokens" beside them. stdout:
{"vllm", "keys"}, with the hashes per case and KV cache group from the offloading connector's request state, or null
for a case that this version does not support. The script does not import p2pkv.
"""

import json
import os
import sys
from inspect import signature
from types import SimpleNamespace

import msgspec
import vllm
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.scheduler import RequestOffloadState
from vllm.lora.request import LoRARequest
from vllm.sampling_params import SamplingParams
from vllm.utils.hashing import get_hash_fn_by_name
from vllm.v1.core import kv_cache_utils
from vllm.v1.kv_offload.base import ReqContext, get_offload_block_hash, get_offload_group_idx
from vllm.v1.request import Request


def offload_keys(case):
    hasher = kv_cache_utils.get_request_block_hasher
    if case["lookahead_tokens"] and "num_hash_lookahead_tokens" not in signature(hasher).parameters:
        return None
    os.environ["PYTHONHASHSEED"] = case["seed"]
    hash_fn = get_hash_fn_by_name(case["algorithm"])
    kv_cache_utils.init_none_hash(hash_fn)
    lookahead = [case["lookahead_tokens"]] if case["lookahead_tokens"] else []
    lora = case["lora"]
    request = Request(
        request_id="vector",
        prompt_token_ids=case["tokens"],
        sampling_params=SamplingParams(max_tokens=1),
        pooling_params=None,
        lora_request=LoRARequest(lora["name"], 1, lora["path"]) if lora else None,
        cache_salt=case["cache_salt"],
        block_hasher=hasher(case["hash_block_tokens"], hash_fn, *lookahead),
    )
    groups = [
        SimpleNamespace(group_idx=i, tokens_per_chunk=tokens, hashes_per_chunk=tokens // case["hash_block_tokens"])
        for i, tokens in enumerate(case["block_tokens"])
    ]
    config = SimpleNamespace(kv_group_configs=groups, tokens_per_hash=case["hash_block_tokens"])
    takes_context = "req_context" in signature(RequestOffloadState).parameters  # before 0.36
    context = {"req_context": ReqContext(req_id="vector")} if takes_context else {}
    state = RequestOffloadState(config=config, req=request, offloading_context=None, **context)
    if hasattr(state, "update_offload_keys"):  # 0.36 derives the keys on access
        state.update_offload_keys()
    found = [each.offload_keys for each in state.group_states]
    assert all(get_offload_group_idx(key) == i for i, keys in enumerate(found) for key in keys)
    return [[get_offload_block_hash(key).hex() for key in keys] for keys in found]


def main():
    cases = msgspec.msgpack.decode(msgspec.msgpack.encode(json.load(sys.stdin)))
    json.dump({"vllm": vllm.__version__, "keys": [offload_keys(case) for case in cases]}, sys.stdout)


if __name__ == "__main__":
    main()
