"""Makes mock engines behave like vLLM's or SGLang's prefillers and decoders."""

from tests.router.process import ask

LONG = {"model": "m", "prompt": list(range(30_000))}
NIXL = "vllm:nixl_num_failed_transfers_total 0"


def as_vllm(prefillers, decoders):
    for each in *prefillers, *decoders:
        each.metrics = NIXL


def as_sglang(prefillers, decoders):
    for each in *prefillers, *decoders:
        mode = "prefill" if each in prefillers else "decode"
        each.kind, each.metrics = "sglang", f'sglang:num_running_reqs{{engine_type="{mode}"}} 0'


def complete(router, body=LONG, **headers):
    return ask(f"{router.url}/v1/completions", body, headers)
