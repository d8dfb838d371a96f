site_name: p2pkv
site_description: Peer-to-peer KV-cache sharing between LLM replicas
copyright: The p2pkv authors, Apache License 2.0
docs_dir: docs
strict: true

nav:
  - User guide:
      - Introduction: index.md
      - Plan and size: guide/planning.md
      - Try it without GPUs: guide/trial.md
      - Install on two hosts: guide/hosts.md
      - Install on Kubernetes: guide/kubernetes.md
      - Add, upgrade and remove nodes: guide/nodes.md
      - Fix a low hit rate: guide/low-hit-rate.md
  - Integrations:
      - Choosing a connector: choosing-a-connector.md
      - vLLM: engines.md
      - vLLM models: models.md
      - Published recipes: recipes.md
      - Published SGLang recipes: sglang-recipes.md
      - vLLM offloading connector: offloading-connector.md
      - GPUs and RDMA: gpu.md
      - RL rollouts: rl.md
      - NVIDIA Dynamo: dynamo.md
      - SGLang: sglang.md
      - Other engines: other-engines.md
      - Cache compatibility: sharing.md
  - Deployment:
      - Packages and services: install.md
      - Restarts: restarts.md
      - Upgrading: upgrading.md
      - Helm chart: kubernetes.md
      - Where a block lives: placement.md
      - Storage tiers: tiers.md
      - Retention: retention.md
      - Security: security.md
  - Routing:
      - KV-cache-aware router: router.md
      - Routing policies: router-policy.md
      - Prefill and decode: router-disaggregation.md
      - Gateways: gateways.md
      - KV events: kv-events.md
  - Operations:
      - Tracing: tracing.md
      - Monitoring: hit-rate.md
      - Troubleshooting: runbook.md
      - Eviction tuning: eviction.md
  - Reference:
      - Glossary: glossary.md
      - CLI: cli.md
      - Configuration: configuration.md
      - Metrics: metrics.md
      - HTTP API: http.md
      - Python client: client.md
      - Compatibility: compatibility.md
  - Performance:
      - Results: performance.md
      - Benchmarking a fleet: fleet-benchmark.md
  - Internals:
      - Architecture: architecture.md
      - Gossip and index: algorithm.md
      - Wire protocol: protocol.md
      - Messages: messages.md
      - Deletion log: deletion-log.md
      - Memory format: memory-format.md
      - Storage formats: storage-formats.md

theme:
  name: material
  font: false # nothing is loaded from elsewhere when a page is read
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
  features:
    - content.code.copy
    - navigation.sections
    - toc.follow

plugins:
  - search

markdown_extensions:
  - admonition
  - attr_list
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
