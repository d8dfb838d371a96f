# Transfer blocks over RDMA. Use it on top of another preset: -f presets/vllm.yaml -f presets/rdma.yaml
# The resource name is from the RDMA shared device plugin's examples. `kubectl describe node` shows yours.
hostNetwork: true
memlock: true
rdma:
  resource: rdma/hca_shared_devices_a
  claimTemplate: "" # replaces that of rdma-dra.yaml in an upgrade
# Checksums for 200 GB/s take 16 cores, and the event loop and the NIXL process one each (docs/gpu.md).
resources:
  requests:
    cpu: "18"
