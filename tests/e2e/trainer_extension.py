"""A vLLM worker extension that makes the kinds of calls that verl, prime-rl and SkyRL make."""

from pathlib import Path

import torch
from safetensors.torch import load_file
from vllm.config import set_current_vllm_config
from vllm.model_executor.layers import utils as layer_utils
from vllm.model_executor.model_loader.reload import finalize_layerwise_reload, initialize_layerwise_reload
from vllm.model_executor.model_loader.utils import process_weights_after_loading


def _use_plain_weights(layer, *arguments, **named):
    layer.cpu_linear = torch.nn.functional.linear


# As on a GPU. vLLM's CPU kernels would repack the weights, which can then be neither updated nor checksummed.
layer_utils.dispatch_cpu_unquantized_gemm = _use_plain_weights


class Trainer:
    def mask_padding_logits(self):
        model = self.get_model()
        compute_logits = model.compute_logits

        def masked(*arguments, **named):
            logits = compute_logits(*arguments, **named)
            logits[..., -8:] = -torch.inf
            return logits

        model.compute_logits = masked

    def load_policy(self, step):
        """Load the checkpoint with noise that depends on the step, and that is strong enough to change the output."""
        generator = torch.Generator().manual_seed(int(step))
        checkpoint = load_file(Path(self.model_config.model) / "model.safetensors")
        policy = {
            name: tensor * (1 + 0.5 * torch.randn(tensor.shape, generator=generator))
            for name, tensor in sorted(checkpoint.items())
        }
        with set_current_vllm_config(self.vllm_config):
            self.get_model().load_weights(policy.items())

    def process_policy(self):
        with set_current_vllm_config(self.vllm_config):
            process_weights_after_loading(self.get_model(), self.model_config, self.device)

    def begin_reload(self):
        with set_current_vllm_config(self.vllm_config):
            initialize_layerwise_reload(self.get_model())

    def end_reload(self):
        with set_current_vllm_config(self.vllm_config):
            finalize_layerwise_reload(self.get_model(), self.model_config)
