# For nodes with eight GPUs that run vLLM. Start each engine with
#   --kv-transfer-config '{"kv_connector": "P2PKVConnector", "kv_role": "kv_both"}' --gpu-memory-utilization 0.92
# The second flag leaves room to register the arena, which takes 512 MiB on each GPU.
config:
  store:
    capacity: 256GiB
# 2 GiB, and 1/128 of the capacity for each GPU's driver (docs/guide/planning.md).
memoryOverhead: 18GiB
# Enough for 100 Gb/s of TCP in both directions, and for saves (docs/gpu.md).
resources:
  requests:
    cpu: "8"
