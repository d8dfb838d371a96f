site_name: p2pkv
site_description: Peer-to-peer KV-cache sharing between LLM replicas
copyright: The p2pkv authors, Apache License 2.0
docs_dir: docs
strict: true

nav:
  - Home: index.md
  - Use it:
      - Getting started: getting-started.md
      - Attaching engines: engines.md
      - Models: models.md
      - HBM to HBM: hbm.md
      - Other engines:
          - Overview: other-engines.md
          - SGLang: sglang.md
          - AIBrix: aibrix.md
          - LMCache: lmcache.md
          - TensorRT-LLM: tensorrt-llm.md
          - PrisKV's API: priskv.md
          - The conformance kit: conformance.md
      - Installing on nodes: install.md
      - On Kubernetes: kubernetes.md
      - Configuration: configuration.md
      - Keys and certificates: keys.md
      - Who is trusted with what: security.md
      - When something is wrong: runbook.md
      - What makes two engines share: sharing.md
      - The client API: client.md
      - HTTP: http.md
      - Memory, disk and shared storage: tiers.md
      - The router: router.md
      - KV events: kv-events.md
      - Metrics: metrics.md
      - Dashboard: dashboard.md
      - Why a node does not join: joining.md
  - How it works:
      - Architecture: architecture.md
      - Pulls: pulls.md
      - Gossip: algorithm.md
      - Protocol: protocol.md
      - The disk tier's files: disk-format.md
      - The shared storage's objects: shared-format.md
      - The prefix index: prefix-index.md
      - Eviction policies: eviction.md
      - Dependencies: dependencies.md
  - What is promised: compatibility.md
  - Benchmarks: benchmarks.md
  - Beside other systems: comparison.md
  - On a GPU: gpu.md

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
