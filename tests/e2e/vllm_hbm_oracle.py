"""Report the blocks that an in-process vLLM has in HBM. Runs under vLLM's interpreter and does not import p2pkv.

    <venv with vLLM>/bin/python tests/e2e/vllm_hbm_oracle.py '{"model": ..., "kv_transfer_config": {...}, ...}'

Each input line is a batch of prompts (lists of token ids) to run, or null to reset the prefix cache. After each,
the script prints the hashes of all blocks in the engine's block table, in the form used by KV events.
"""

from __future__ import annotations

import json
import os
import sys
from typing import Any

os.environ["VLLM_ENABLE_V1_MULTIPROCESSING"] = "0"


def main() -> None:
    from vllm import LLM, SamplingParams

    config: dict[str, Any] = json.loads(sys.argv[1])
    llm = LLM(enforce_eager=True, dtype="float32", distributed_executor_backend="uni", **config)
    pool = llm.llm_engine.engine_core.engine_core.scheduler.kv_cache_manager.block_pool
    sampling = SamplingParams(temperature=0, max_tokens=1, ignore_eos=True)
    print("READY", flush=True)
    for line in sys.stdin:
        prompts = json.loads(line)
        if prompts is None:
            assert llm.reset_prefix_cache()
        else:
            llm.generate([{"prompt_token_ids": tokens} for tokens in prompts], sampling, use_tqdm=False)
        keys = list(pool.cached_block_hash_to_block._cache)  # a digest, and the KV-cache group in 4 bytes
        print("BLOCKS", json.dumps([int.from_bytes(key[-12:-4], "big") for key in keys]), flush=True)


if __name__ == "__main__":
    main()
