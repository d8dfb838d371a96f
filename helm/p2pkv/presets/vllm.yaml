# For nodes with eight GPUs that run vLLM. Start each engine with
#   --shutdown-timeout 25 --kv-transfer-config '{"kv_connector": "P2PKVConnector", "kv_role": "kv_both"}'
# It sets every value that minimal.yaml sets, because an upgrade merges the two.
config:
  store:
    capacity: 256GiB
  peer:
    index_budget: 4GiB
memoryOverhead: auto
# Enough for 100 Gb/s of TCP in both directions, and for saves (docs/gpu.md).
resources:
  requests:
    cpu: "8"
gpuNodesOnly: true
