# For nodes with eight GPUs that run vLLM. The offloading tier moves 256-token chunks: about 30 MiB each for an 8B model,
# and 80 MiB for a 70B model.
config:
  store:
    capacity: 256GiB
resources:
  requests:
    cpu: "8"
