"""The settings of engines with a hybrid model."""

BLOCK_TOKENS, BLOCKS, STATE_GROUPS = 384, 3, 2
PREFIX_TOKENS = BLOCKS * BLOCK_TOKENS
FLAGS = ["--dtype", "bfloat16", "--block-size", "384", "--max-model-len", "2048", "--max-num-batched-tokens", "2048"]
