# Alerts on p2pkv's metrics (docs/metrics.md), for Prometheus' rule_files or a PrometheusRule. Each has an entry in
# docs/runbook.md under its name. An alert means a loss or a fault: none fires in a healthy cell, however full its tiers are.
groups:
  - name: p2pkv.agents
    rules:
      - alert: P2pkvAgentDown
        # A target that was never scraped counts only in a job that has nothing but agents. It then counts at once if it
        # replaces its node's agent, and otherwise after 30 minutes, because a new node first allocates its arena.
        expr: |
          (up == 0 and on (job, instance) last_over_time(p2pkv_ready[1d]))
            or (
              (up == 0 and on (job, node) last_over_time(p2pkv_ready[1d]))
                or (up == 0 and up offset 30m and on (job) last_over_time(p2pkv_ready[1d]))
            ) unless on (job) (up == 1 unless on (job, instance) p2pkv_ready)
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "The p2pkv agent {{ $labels.instance }} is down."
          description: Its engines recompute every prefix, and peers cannot fetch its blocks.
          runbook_url: docs/runbook.md#p2pkv-agent-down
      - alert: P2pkvAgentNotReady
        # A drain is planned. It counts only if it is left in place for an hour.
        expr: p2pkv_ready == 0 unless (p2pkv_draining == 1 unless p2pkv_draining offset 1h == 1)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The p2pkv agent {{ $labels.instance }} is not ready."
          description: It is starting or failing, or was drained over an hour ago. /readyz reports the state.
          runbook_url: docs/runbook.md#p2pkv-agent-not-ready
      - alert: P2pkvVersionSkew
        # A large cell's rolling update takes hours. It is making progress while a version loses agents.
        expr: |
          count by (job) (count by (job, version) (p2pkv_agent_info)) > 1
            unless on (job) count by (job, version) (p2pkv_agent_info) < count by (job, version) (p2pkv_agent_info offset 5m)
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "Agents of {{ $labels.job }} have run {{ $value }} versions of p2pkv for an hour."
          description: An upgrade has stalled. Finish it, or roll it back.
          runbook_url: docs/runbook.md#p2pkv-version-skew
      - alert: P2pkvMemoryShort
        # Relative to the memory outside the preallocated arena. Reserved huge pages do not count toward a pod's limit.
        expr: |
          p2pkv_memory_available_bytes
            / (p2pkv_memory_total_bytes - p2pkv_arena_bytes > 0 or p2pkv_memory_total_bytes > 0) < 0.05
            and p2pkv_memory_available_bytes < 16 * 2^30
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has only {{ $value | humanizePercentage }} of its memory outside the arena available."
          description: The agent or an engine may be OOM-killed. Lower store.capacity, or raise the memory limit.
          runbook_url: docs/runbook.md#p2pkv-memory-short
      - alert: P2pkvMemoryNotKept
        expr: p2pkv_memory_kept == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The p2pkv agent {{ $labels.instance }} has lost its keeper."
          description: The agent still serves, but a restart would empty its memory tier.
          runbook_url: docs/runbook.md#p2pkv-memory-not-kept
      - alert: P2pkvColdStart
        # The gauge stays set until the agent's next start, so the alert covers only the first hour. Other causes are planned.
        expr: p2pkv_memory_cold_start{cause=~"unreadable|crashes"} == 1 unless p2pkv_memory_cold_start offset 1h == 1
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has discarded its kept memory: {{ $labels.cause }}."
          description: The node's memory tier started empty. The agent's log names the reason.
          runbook_url: docs/runbook.md#p2pkv-cold-start
      - alert: P2pkvMemoryFenced
        expr: p2pkv_memory_fenced_slots > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot reuse {{ $value | humanize }} slots since its restart."
          description: An engine that used them before the restart is stopped, or still holds their blocks.
          runbook_url: docs/runbook.md#p2pkv-memory-fenced

  - name: p2pkv.blocks
    rules:
      - alert: P2pkvBlocksRejected
        # Adopted blocks may be verified before the first scrape, so that their counter is never seen to rise.
        expr: |
          sum without (reason) (increase(p2pkv_discarded_blocks_total{reason=~"checksum|bad_in_memory"}[15m])) > 0
            or increase(p2pkv_memory_corrupt_blocks_total[15m]) > 0
            or (p2pkv_memory_corrupt_blocks_total > 0 unless p2pkv_memory_corrupt_blocks_total offset 15m)
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has discarded {{ $value | humanize }} corrupt blocks in 15 minutes."
          description: No engine received them. Memory or a NIC is failing, on this node or a peer.
          runbook_url: docs/runbook.md#p2pkv-blocks-rejected
      - alert: P2pkvPullsFailing
        # Relative to the blocks requested from peers. Evicted blocks and busy responses do not count as failures. The window is
        # shorter than `for`, so that one pull from a restarting peer does not fire on a quiet node.
        expr: |
          sum without (reason) (rate(p2pkv_peer_failed_blocks_total{reason!~"gone|busy"}[5m]))
            / (sum without (result) (rate(p2pkv_index_promised_blocks_total[5m])) > 0) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} fails to pull {{ $value | humanizePercentage }} of the blocks that it requests from peers."
          description: p2pkv_peer_failed_blocks_total gives the reasons.
          runbook_url: docs/runbook.md#p2pkv-pulls-failing
      - alert: P2pkvArenaFull
        # Block count divided by eviction rate is the average residence time. A short one is a loss only if the evicted
        # prompts return, which they may do on any node.
        expr: |
          p2pkv_blocks / (rate(p2pkv_evictions_total[15m]) > 0) < 600
            and on (job) sum by (job) (rate(p2pkv_computed_tokens_total{cause="evicted"}[15m]))
              / sum by (job) (rate(p2pkv_prompt_tokens_total[15m])) > 0.01
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The arena of {{ $labels.instance }} is full: blocks are evicted after {{ $value | humanizeDuration }}."
          description: Engines recompute evicted prompts. Unless p2pkv status reports pool-throttled, raise store.capacity.
          runbook_url: docs/runbook.md#p2pkv-arena-full

  - name: p2pkv.tiers
    rules:
      - alert: P2pkvDiskFailing
        # A failing tier is retried every 10 s while there is work for it. A single error does not fire.
        expr: increase(p2pkv_disk_errors_total[5m]) > 0 or increase(p2pkv_disk_bad_blocks_total[5m]) > 0 or p2pkv_disk_faulty_devices > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A disk of {{ $labels.instance }} keeps failing, or returns corrupt blocks."
          description: Engines recompute the blocks that it should hold. p2pkv status names the device and the error.
          runbook_url: docs/runbook.md#p2pkv-disk-failing
      - alert: P2pkvSharedStorageFailing
        # A busy object store fails a few requests in normal operation. If reads or writes keep failing, the agent stops writing.
        # Listings and deletions are rare, so they count beside any number of writes.
        expr: |
          (
            increase(p2pkv_shared_errors_total[5m]) > 0
              unless (
                rate(p2pkv_shared_errors_total[5m]) < 0.001 * rate(p2pkv_shared_written_blocks_total[5m])
                  unless increase(p2pkv_shared_eviction_errors_total[5m]) > 0
              )
          ) or increase(p2pkv_shared_bad_blocks_total[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The shared storage keeps failing for {{ $labels.instance }}, or returns corrupt blocks."
          description: Engines recompute the blocks that it should hold. p2pkv status shows the error.
          runbook_url: docs/runbook.md#p2pkv-shared-storage-failing
      - alert: P2pkvTierNotWritten
        # Unwritten blocks are no loss while lookups show that their prompts do not return.
        expr: |
          (
            rate(p2pkv_disk_missed_blocks_total[15m]) > rate(p2pkv_disk_written_blocks_total[15m])
              or rate(p2pkv_shared_missed_blocks_total[15m]) > rate(p2pkv_shared_written_blocks_total[15m])
          ) unless on (job) sum by (job) (rate(p2pkv_computed_tokens_total{cause="evicted"}[15m]))
              / sum by (job) (rate(p2pkv_prompt_tokens_total[15m])) <= 0.01
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} loses most of the blocks that it should write to its disk or to shared storage."
          description: The tier is too slow, too small, or at its write limit. p2pkv status says which.
          runbook_url: docs/runbook.md#p2pkv-tier-not-written

  - name: p2pkv.cell
    rules:
      - alert: P2pkvLayoutsDiffer
        # Every agent sees the same mismatch. It is expected while a model is being updated. Two kinds of GPU do not count.
        expr: max by (job) (p2pkv_layout_mismatches) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "Engines of one model in {{ $labels.job }} have not been able to share blocks for an hour."
          description: p2pkv status names the nodes and the settings that differ.
          runbook_url: docs/runbook.md#p2pkv-layouts-differ
      - alert: P2pkvSharingDisabled
        expr: p2pkv_engines_not_sharing > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} engine(s) on {{ $labels.instance }} serve without sharing, because a check failed."
          description: p2pkv status and the engine's log name the check.
          runbook_url: docs/runbook.md#p2pkv-sharing-disabled
      - alert: P2pkvEngineRefused
        expr: increase(p2pkv_engine_caches_refused_total[15m]) > 0 or increase(p2pkv_engines_refused_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has rejected an engine, which therefore shares no blocks."
          description: p2pkv status and the agent's log name the cause.
          runbook_url: docs/runbook.md#p2pkv-engine-refused
      - alert: P2pkvPeersHidden
        # An agent removes an unreachable peer after a minute.
        expr: max_over_time(p2pkv_peers_hidden[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} peer(s) were unreachable from {{ $labels.instance }} in the last 10 minutes."
          description: The peers are down, or the network to them is broken, possibly in one direction only. Their blocks are not used.
          runbook_url: docs/runbook.md#p2pkv-peers-hidden
      - alert: P2pkvSeedsRefused
        # A seed that is down does not matter to a node that has peers, and sees as many as the job has ready agents.
        expr: |
          p2pkv_seeds_refused{reason!~"leaving|refused|silent"} > 0
            or (
              p2pkv_seeds_refused{reason=~"refused|silent"} > 0
                unless on (job, instance)
                  (p2pkv_peers{state="alive"} > 0) + 1 >= on (job) group_left count by (job) (p2pkv_ready == 1)
            )
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot join the cell through {{ $value }} seed(s): {{ $labels.reason }}."
          description: The agent's log and unmet_seeds in /v1/nodes give the cause and a hint.
          runbook_url: docs/runbook.md#p2pkv-seeds-refused
