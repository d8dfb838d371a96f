"""Makes a small Gemma 3 model (sliding windows and full attention) with random weights, and without a tokenizer.

    python tiny_gemma.py OUT

Needs torch and transformers (vLLM's environment has them).
"""

import sys

import torch
from transformers import Gemma3ForCausalLM, Gemma3TextConfig

if __name__ == "__main__":
    config = Gemma3TextConfig(
        vocab_size=1024, hidden_size=256, intermediate_size=512, num_hidden_layers=4, head_dim=64, sliding_window=300,
        layer_types=["sliding_attention", "full_attention"] * 2, max_position_embeddings=8192, initializer_range=0.06,
    )  # fmt: skip
    torch.manual_seed(0)
    Gemma3ForCausalLM(config).save_pretrained(sys.argv[1])
