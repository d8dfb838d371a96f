"""Makes a small Qwen3-Next model (gated delta net plus full attention) with random weights.

    python tiny_hybrid.py OUT

The recurrent state decays slowly and the mixers' outputs are large, so that a wrong state gives wrong tokens.
Needs torch, transformers and p2pkv (vLLM's environment has them).
"""

import sys
from pathlib import Path

import torch
from transformers import PreTrainedTokenizerFast, Qwen3NextConfig, Qwen3NextForCausalLM

from p2pkv.launch.tiny_model import SPECIAL_TOKENS, Shape, train_tokenizer


def main(folder: Path) -> None:
    config = Qwen3NextConfig(
        vocab_size=1024, hidden_size=256, intermediate_size=512, num_hidden_layers=6,
        layer_types=["linear_attention", "linear_attention", "full_attention"] * 2,  # for two pipeline stages
        num_attention_heads=4, num_key_value_heads=2, head_dim=64,
        linear_num_key_heads=2, linear_num_value_heads=2, linear_key_head_dim=128, linear_value_head_dim=128,
        num_experts=4, num_experts_per_tok=2, moe_intermediate_size=128, shared_expert_intermediate_size=128,
        max_position_embeddings=32768, bos_token_id=0, eos_token_id=1, pad_token_id=2,
    )  # fmt: skip
    torch.manual_seed(0)
    model = Qwen3NextForCausalLM(config)
    with torch.no_grad():
        for name, weight in model.named_parameters():
            if name.endswith("A_log"):
                weight.fill_(-8.0)  # forgets slowly
            elif name.endswith("dt_bias"):
                weight.zero_()
            elif "embed_tokens" in name:
                weight.normal_()
            elif weight.dim() > 1:
                gain = 3.0 if "out_proj" in name or "o_proj" in name else 1.0
                weight.normal_(std=gain / weight.shape[-1] ** 0.5)
    model.to(torch.bfloat16).save_pretrained(folder)
    bos, eos, pad = SPECIAL_TOKENS
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=train_tokenizer(Shape()), bos_token=bos, eos_token=eos, pad_token=pad
    )
    tokenizer.save_pretrained(folder)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
