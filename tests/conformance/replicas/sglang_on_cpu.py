"""SGLang without its compiled kernels. Import this first, or run it as ``sglang.launch_server``.

Attention and sampling are SGLang's own in torch. Only HiCache's copy between device and host is replaced.
"""

import os
import sys
from importlib.machinery import ModuleSpec
from importlib.metadata import version
from unittest.mock import MagicMock

import transformers  # noqa: F401 (it must find torchvision missing)


class _Absent:
    def find_spec(self, name, *_):
        absent = name.partition(".")[0] in ("torchvision", "sgl_kernel", "soundfile")
        return ModuleSpec(name, self, is_package=True) if absent else None

    def create_module(self, spec):
        return MagicMock(__path__=[], __spec__=spec, __name__=spec.name)

    def exec_module(self, module):
        pass


def _copy(src_layers, dst_layers, src_indices, dst_indices, page_size):
    for source, target in zip(src_layers, dst_layers, strict=True):
        target[dst_indices] = source[src_indices]


def _copy_to_pages(src_ptrs, dst_ptrs, src_indices, dst_indices, page_size):
    layers = len(src_ptrs) // len(dst_ptrs)
    for at, source in enumerate(src_ptrs):
        dst_ptrs[at // layers][dst_indices // page_size, at % layers, dst_indices % page_size] = source[src_indices]


def _copy_from_pages(src_ptrs, dst_ptrs, src_indices, dst_indices, layer_id, page_size):
    for source, target in zip(src_ptrs, dst_ptrs, strict=True):
        target[dst_indices] = source[src_indices // page_size, layer_id, src_indices % page_size]


sys.meta_path.append(_Absent())
sys.modules["sglang.srt.multimodal.exact_gpu_image_preprocess"] = MagicMock()  # 1.0's scheduler; needs torchvision
if __name__ in ("__main__", "__mp_main__"):
    sys.modules["vllm"] = None  # or SGLang takes kernels from it

from sglang.srt.mem_cache.pool_host import common, mamba, mha, mla  # noqa: E402

common._cuda_host_register = lambda *_: None
for module in (mamba, mha, mla):
    module.transfer_kv_direct = _copy
    module.transfer_kv_all_layer_direct_lf_pf = _copy_to_pages
    module.transfer_kv_per_layer_direct_pf_lf = _copy_from_pages

if __name__ == "__mp_main__" and "--speculative-algorithm=EAGLE" in sys.argv:
    from sglang.srt.speculative.draft_utils import DraftBackendFactory

    DraftBackendFactory.create_draft_extend_backend = lambda _: None  # it has none in torch, and prefills need none

if __name__ == "__mp_main__" and "--attn-dp-size=2" in sys.argv:
    from sglang.srt.layers.attention.torch_native_backend import TorchNativeAttnBackend

    TorchNativeAttnBackend.get_cpu_graph_seq_len_fill_value = lambda _: 1  # for padding, as in its backend for AMX

if __name__ == "__mp_main__" and os.environ.get("TEST_REPLICATE_HEADS"):
    from sglang.srt.model_executor import model_runner

    # Only on CPUs, SGLang gives further ranks a head of zeros instead of a copy.
    model_runner.adjust_config_with_unaligned_cpu_tp = lambda config, *_: config


def _read_windows_from_their_own_slots(backend, name):
    """SGLang's attention in torch writes to the windows' pool, but reads it with the slots of the full pool."""
    attend = getattr(backend, name)

    def translated(self, query, output, keys, values, slots, *arguments, **named):
        if named["sliding_window_size"] and self.use_sliding_window_kv_pool:
            slots = self.runner_ids.ids_in(IdSpaceKind.SLIDING_WINDOW, slots.flatten().long()).view_as(slots)
        return attend(self, query, output, keys, values, slots, *arguments, **named)

    setattr(backend, name, translated)


if __name__ == "__mp_main__" and not version("sglang").startswith("0."):
    from sglang.srt.layers.attention.torch_native_backend import IdSpaceKind, TorchNativeAttnBackend

    for method in ("_run_sdpa_forward_extend", "_run_sdpa_forward_decode"):
        _read_windows_from_their_own_slots(TorchNativeAttnBackend, method)

if __name__ == "__main__":
    from sglang.launch_server import prepare_server_args, run_server

    run_server(prepare_server_args(sys.argv[1:]))
