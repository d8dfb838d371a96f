# For nodes with eight GPUs that run SGLang (examples/kubernetes/sglang.yaml). SGLang's pages are at most a quarter the size of
# vLLM's chunks, so more of them are in flight at once.
config:
  engine:
    in_flight_max: 1024
  store:
    capacity: 256GiB
    leases_max: 262144
# Enough for 100 Gb/s of TCP in both directions, and for saves (docs/gpu.md).
resources:
  requests:
    cpu: "8"
