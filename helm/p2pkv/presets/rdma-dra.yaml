# Transfer blocks over RDMA devices from dynamic resource allocation, such as DRANET's. Use it instead of rdma.yaml, on top of
# another preset: -f presets/vllm.yaml -f presets/rdma-dra.yaml
# Create the ResourceClaimTemplate in the release's namespace first. DRANET refuses the claims of pods on the host's network.
hostNetwork: false
memlock: true
rdma:
  claimTemplate: p2pkv-rdma
  resource: "" # replaces that of rdma.yaml in an upgrade
# Checksums for 200 GB/s take 16 cores, and the event loop and the NIXL process one each (docs/gpu.md).
resources:
  requests:
    cpu: "18"
