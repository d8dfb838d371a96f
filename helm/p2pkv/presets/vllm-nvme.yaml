# Complete values for nodes with eight H200s, 2 TB of memory and eight NVMe drives of 3.84 TB. Add image.repository, and
# -f presets/rdma.yaml for RDMA. Each node gives p2pkv 1,175 GiB of memory.
# The sizes follow docs/guide/planning.md, for four vLLM replicas of Llama 3.3 70B on each node.
config:
  store:
    # Twice the GPUs' KV caches, which have about 550 GiB beside the weights. That holds 57 sessions of 50,000 tokens.
    capacity: 1100GiB
  peer:
    index_budget: 4GiB
  disk:
    # Mount the drives at /mnt/nvme0 to /mnt/nvme7 first. Otherwise, Kubernetes creates these directories on the root disk.
    path:
      - /mnt/nvme0/p2pkv
      - /mnt/nvme1/p2pkv
      - /mnt/nvme2/p2pkv
      - /mnt/nvme3/p2pkv
      - /mnt/nvme4/p2pkv
      - /mnt/nvme5/p2pkv
      - /mnt/nvme6/p2pkv
      - /mnt/nvme7/p2pkv
    # For each drive. All eight hold about 900 sessions of 50,000 tokens. For your load, run p2pkv plan.
    capacity: 2200GiB
    # Also keeps sessions that have had only one turn. The drives must endure two full writes a day.
    write: all
memoryOverhead: auto
# Eight cores for 100 Gb/s of TCP, and four for the checksums of 50 GB/s from the drives (docs/gpu.md).
resources:
  requests:
    cpu: "12"
# If only some GPU nodes have this hardware, add a nodeSelector.
gpuNodesOnly: true
