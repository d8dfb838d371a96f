# For nodes with eight GPUs that run vLLM. Start each engine with
#   --kv-transfer-config '{"kv_connector": "P2PKVConnector", "kv_role": "kv_both"}'
config:
  store:
    capacity: 256GiB
# Enough for 100 Gb/s of TCP in both directions, and for saves (docs/large-nodes.md).
resources:
  requests:
    cpu: "8"
