"""Compute block hashes with a real vLLM. Runs under vLLM's interpreter and does not import p2pkv.

    <venv with vLLM>/bin/python tests/e2e/vllm_hash_oracle.py < cases.json > hashes.json

stdin: the list under "cases" of tests/unit/index/vectors/vllm_hashes.json. stdout: {"vllm", "python",
"pickle_protocol", "hashes": [...]}, one list of hexadecimal block hashes per case, from vLLM's own request and block
hasher; null for a case that this version does not support. The request goes through msgpack first, as between vLLM's
API server and its engine core.
"""

import json
import os
import pickle
import platform
import sys
from inspect import signature

import msgspec
import vllm
from vllm.lora.request import LoRARequest
from vllm.multimodal.inputs import MultiModalFeatureSpec, PlaceholderRange
from vllm.sampling_params import SamplingParams
from vllm.utils.hashing import get_hash_fn_by_name
from vllm.v1 import request as request_module
from vllm.v1.core import kv_cache_utils
from vllm.v1.request import Request


def block_hashes(case):
    lookahead = case.get("lookahead_tokens", 0)
    if lookahead and "num_hash_lookahead_tokens" not in signature(kv_cache_utils.get_request_block_hasher).parameters:
        return None
    if case["seed"] is None:
        os.environ.pop("PYTHONHASHSEED", None)
    else:
        os.environ["PYTHONHASHSEED"] = case["seed"]
    hash_fn = get_hash_fn_by_name(case["algorithm"])
    kv_cache_utils.init_none_hash(hash_fn)
    if max(case["tokens"]) >> 31 and hasattr(request_module, "TokenBuffer"):
        return None  # newer versions accept only 31-bit token ids
    lora = case["lora"]
    request = Request(
        request_id="vector",
        prompt_token_ids=case["tokens"],
        sampling_params=SamplingParams(max_tokens=1),
        pooling_params=None,
        lora_request=LoRARequest(lora["name"], 1, lora["path"]) if lora else None,
        cache_salt=case["cache_salt"],
        mm_features=[
            MultiModalFeatureSpec(
                data=None,
                modality="image",
                identifier=span["identifier"],
                mm_position=PlaceholderRange(offset=span["offset"], length=span["length"]),
            )
            for span in case["mm"]
        ],
        block_hasher=kv_cache_utils.get_request_block_hasher(
            case["block_tokens"], hash_fn, *([lookahead] if lookahead else [])
        ),
    )
    return [block_hash.hex() for block_hash in request.block_hashes]


def main():
    # Round-trip through msgpack so that every string is a distinct object, as in the engine core's requests.
    cases = msgspec.msgpack.decode(msgspec.msgpack.encode(json.load(sys.stdin)))
    answer = {
        "vllm": vllm.__version__,
        "python": platform.python_version(),
        "pickle_protocol": pickle.HIGHEST_PROTOCOL,
        "hashes": [block_hashes(case) for case in cases],
    }
    json.dump(answer, sys.stdout)


if __name__ == "__main__":
    main()
