# For trying p2pkv on kind, minikube or a node without a GPU.
config:
  store:
    capacity: 1GiB
  peer:
    index_budget: 64MiB
memoryOverhead: 512MiB
resources:
  requests:
    cpu: 100m
gpuNodesOnly: false
