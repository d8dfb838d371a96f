"""The settings that prevent sharing, as ``p2pkv connect`` reads them from a command line."""

import pytest

from p2pkv.connectors.vllm.common.unsupported import lacks_direct_reads, settings_of, unsupported

FIRST_RAY_EXECUTOR = {"VLLM_USE_RAY_V2_EXECUTOR_BACKEND": "0"}
EXPANDABLE = {"PYTORCH_ALLOC_CONF": "max_split_size_mb:512, expandable_segments: True"}


@pytest.mark.parametrize(
    ("flags", "environ", "named"),
    [
        ({"--no-enable-prefix-caching": None}, {}, "--no-enable-prefix-caching"),
        ({"--prefix-caching-hash-algo": "xxhash"}, {}, "xxhash"),
        ({"--kv-offloading-size": "16"}, {}, "--kv-offloading-size"),
        ({"--attention-config": '{"hisparse_config": {}}'}, {}, "HiSparse"),
        ({"--attention-config.hisparse_config.auto_total_host_mem_gib": "64"}, {}, "HiSparse"),
        ({"--kv-transfer-config": '{"kv_connector": "HiSparseConnector"}'}, {}, "HiSparse"),
        ({"--pipeline-parallel-size": "2"}, FIRST_RAY_EXECUTOR, "Ray"),
    ],
)
def test_an_unsupported_setting_is_named(flags, environ, named):
    (found,) = unsupported(settings_of(flags, environ))
    assert named in found.reason


@pytest.mark.parametrize(
    ("flags", "environ"),
    [
        ({}, EXPANDABLE | FIRST_RAY_EXECUTOR),
        ({"--prefix-caching-hash-algo": "xxhash"}, {"PYTHONHASHSEED": "0"}),
        ({"--prefix-caching-hash-algo": "sha256_cbor"}, {}),
        ({"--pipeline-parallel-size": "2"}, {}),
        ({"--pipeline-parallel-size": "2", "--distributed-executor-backend": "mp"}, FIRST_RAY_EXECUTOR),
        ({"--pipeline-parallel-size": "2", "--nnodes": "2"}, FIRST_RAY_EXECUTOR),
    ],
)
def test_similar_settings_are_supported(flags, environ):
    assert unsupported(settings_of(flags, environ)) == []


def test_direct_reads_need_pages_that_stay_in_place():
    assert lacks_direct_reads(settings_of({}, {})) == ""
    assert "expandable_segments" in lacks_direct_reads(settings_of({}, EXPANDABLE))
    assert lacks_direct_reads(settings_of({"--enable-cumem-allocator": None}, EXPANDABLE)) == ""
    assert "sleep mode" in lacks_direct_reads(settings_of({"--enable-sleep-mode": None}, EXPANDABLE))
