# Transfer blocks over RDMA devices from dynamic resource allocation, such as DRANET's. Use it instead of rdma.yaml, on top of
# another preset: -f presets/vllm.yaml -f presets/rdma-dra.yaml
# Create the ResourceClaimTemplate in the release's namespace first. DRANET refuses the claims of pods on the host's network.
hostNetwork: false
memlock: true
rdma:
  claimTemplate: p2pkv-rdma
