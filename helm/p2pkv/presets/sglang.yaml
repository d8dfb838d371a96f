# For nodes with eight GPUs that run SGLang (examples/kubernetes/sglang.yaml). SGLang's pages are at most a quarter the size of
# vLLM's chunks, so more of them are in flight at once.
# It sets every value that minimal.yaml sets, because an upgrade merges the two.
config:
  engine:
    in_flight_max: 1024
  store:
    capacity: 256GiB
    leases_max: 262144
  peer:
    index_budget: 4GiB
# The linker registers the arena with each GPU, for which NVIDIA's driver needs host memory.
memoryOverhead: auto
# Enough for 100 Gb/s of TCP in both directions, and for saves (docs/gpu.md).
resources:
  requests:
    cpu: "8"
gpuNodesOnly: true
