# For `promtool test rules`: each alert fires when it should, and not before.
rule_files: [../../helm/p2pkv/files/alerts.yaml]
evaluation_interval: 1m

tests:
  - name: one agent of two is killed
    interval: 1m
    input_series:
      - { series: 'up{job="cell", instance="a"}', values: "1x60" }
      - { series: 'up{job="cell", instance="b"}', values: "1x10 0x50" }
      - { series: 'up{job="other", instance="c"}', values: "0x60" }
      - { series: 'p2pkv_ready{job="cell", instance="a"}', values: "1x60" }
    alert_rule_test:
      - { alertname: P2pkvAgentDown, eval_time: 12m }
      - alertname: P2pkvAgentDown
        eval_time: 14m
        exp_alerts:
          - exp_labels: { severity: critical, job: cell, instance: b }
            exp_annotations:
              summary: The p2pkv agent b is down.
              description: Its engines recompute every prefix, and peers cannot fetch its blocks.
              runbook_url: docs/runbook.md#p2pkv-agent-down

  - name: persistent conditions
    interval: 1m
    input_series:
      - { series: 'p2pkv_ready{instance="a"}', values: "0x90" }
      - { series: 'p2pkv_agent_info{job="cell", instance="a", version="1"}', values: "1x90" }
      - { series: 'p2pkv_agent_info{job="cell", instance="b", version="2"}', values: "1x90" }
      - { series: 'p2pkv_memory_available_bytes{instance="a"}', values: "4x90" }
      - { series: 'p2pkv_memory_total_bytes{instance="a"}', values: "200x90" }
      - { series: 'p2pkv_arena_bytes{instance="a"}', values: "100x90" }
      - { series: 'p2pkv_memory_available_bytes{instance="pod"}', values: "4x90" }
      - { series: 'p2pkv_memory_total_bytes{instance="pod"}', values: "106x90" }
      - { series: 'p2pkv_arena_bytes{instance="pod"}', values: "100x90" }
      - { series: 'p2pkv_memory_available_bytes{instance="reserved huge pages"}', values: "0x90" }
      - { series: 'p2pkv_memory_total_bytes{instance="reserved huge pages"}', values: "6x90" }
      - { series: 'p2pkv_arena_bytes{instance="reserved huge pages"}', values: "100x90" }
      - { series: 'p2pkv_memory_available_bytes{instance="unknown"}', values: "4x90" }
      - { series: 'p2pkv_memory_total_bytes{instance="unknown"}', values: "0x90" }
      - { series: 'p2pkv_arena_bytes{instance="unknown"}', values: "100x90" }
      - { series: 'p2pkv_seeds_refused{instance="a", reason="key"}', values: "1x90" }
      - { series: 'p2pkv_seeds_refused{instance="a", reason="leaving"}', values: "1x90" }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 4m
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 70m
        exp_samples:
          - { labels: '{alertname="P2pkvAgentNotReady"}', value: 1 }
          - { labels: '{alertname="P2pkvVersionSkew"}', value: 1 }
          - { labels: '{alertname="P2pkvMemoryShort"}', value: 2 }
          - { labels: '{alertname="P2pkvSeedsRefused"}', value: 1 }

  - name: a peer becomes unreachable, and is removed after a minute
    interval: 30s
    input_series:
      - { series: 'p2pkv_peers_hidden{instance="a"}', values: "0x19 1x1 0x60" }
      - { series: 'p2pkv_peers{instance="b", state="left"}', values: "0x19 1x1 0x60" }
    promql_expr_test:
      - expr: ALERTS{alertname="P2pkvPeersHidden"}
        eval_time: 9m
      - expr: count by (instance) (ALERTS{alertname="P2pkvPeersHidden", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{ labels: '{instance="a"}', value: 1 }]
      - expr: ALERTS{alertname="P2pkvPeersHidden"}
        eval_time: 25m

  - name: corrupt blocks, failed pulls and early evictions
    interval: 1m
    input_series:
      - { series: 'p2pkv_discarded_blocks_total{instance="a", reason="checksum"}', values: "0x30 1x60" }
      - { series: 'p2pkv_discarded_blocks_total{instance="b", reason="put_too_late"}', values: "0+1x90" }
      - { series: 'p2pkv_peer_failed_blocks_total{instance="a", reason="timeout"}', values: "0+20x90" }
      - { series: 'p2pkv_peer_failed_blocks_total{instance="b", reason="gone"}', values: "0+20x90" }
      - { series: 'p2pkv_index_promised_blocks_total{instance="a", result="came"}', values: "0+80x90" }
      - { series: 'p2pkv_index_promised_blocks_total{instance="a", result="failed"}', values: "0+20x90" }
      - { series: 'p2pkv_index_promised_blocks_total{instance="b", result="came"}', values: "0+80x90" }
      - { series: 'p2pkv_blocks{instance="a"}', values: "1000x90" }
      - { series: 'p2pkv_blocks{instance="b"}', values: "1000x90" }
      - { series: 'p2pkv_blocks{instance="c"}', values: "1000x90" }
      - { series: 'p2pkv_evictions_total{instance="a"}', values: "0+600x90" }
      - { series: 'p2pkv_evictions_total{instance="b"}', values: "0+6x90" }
      - { series: 'p2pkv_evictions_total{instance="c"}', values: "0x90" }
      - { series: 'p2pkv_prompt_tokens_total{instance="c"}', values: "0+1000x90" }
      - { series: 'p2pkv_computed_tokens_total{instance="c", cause="evicted"}', values: "0+20x90" }
    promql_expr_test:
      - expr: ALERTS{alertname="P2pkvBlocksRejected"}
        eval_time: 25m
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - { labels: '{alertname="P2pkvBlocksRejected", instance="a"}', value: 1 }
          - { labels: '{alertname="P2pkvPullsFailing", instance="a"}', value: 1 }
          - { labels: '{alertname="P2pkvArenaFull", instance="a"}', value: 1 }

  - name: tiers that fail or fall behind, and engines that cannot share
    interval: 1m
    input_series:
      - { series: 'p2pkv_disk_errors_total{instance="failing"}', values: "0+6x90" }
      - { series: 'p2pkv_disk_errors_total{instance="one error"}', values: "0x55 1x35" }
      - { series: 'p2pkv_disk_faulty_devices{instance="withdrawn"}', values: "1x90" }
      - { series: 'p2pkv_disk_bad_blocks_total{instance="corrupt"}', values: "0+1x90" }
      - { series: 'p2pkv_shared_errors_total{instance="failing"}', values: "0+6x90" }
      - { series: 'p2pkv_shared_errors_total{instance="recovered"}', values: "0+6x30 180x60" }
      - { series: 'p2pkv_disk_missed_blocks_total{instance="behind"}', values: "0+50x90" }
      - { series: 'p2pkv_disk_written_blocks_total{instance="behind"}', values: "0+10x90" }
      - { series: 'p2pkv_shared_missed_blocks_total{instance="keeps up"}', values: "0+1x90" }
      - { series: 'p2pkv_shared_written_blocks_total{instance="keeps up"}', values: "0+10x90" }
      - { series: 'p2pkv_layout_mismatches{job="cell", instance="a"}', values: "1x90" }
      - { series: 'p2pkv_layout_mismatches{job="cell", instance="b"}', values: "1x90" }
      - { series: 'p2pkv_engines_not_sharing{instance="a"}', values: "0x60 1x30" }
      - { series: 'p2pkv_engine_caches_refused_total{instance="a"}', values: "0x60 1x30" }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 8m
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 68m
        exp_samples:
          - { labels: '{alertname="P2pkvDiskFailing"}', value: 3 }
          - { labels: '{alertname="P2pkvSharedStorageFailing"}', value: 1 }
          - { labels: '{alertname="P2pkvTierNotWritten"}', value: 1 }
          - { labels: '{alertname="P2pkvLayoutsDiffer"}', value: 1 }
          - { labels: '{alertname="P2pkvEngineRefused"}', value: 1 }
          - { labels: '{alertname="P2pkvSharingDisabled"}', value: 1 }

  - name: kept memory
    interval: 1m
    input_series:
      - { series: 'p2pkv_memory_kept{instance="a"}', values: "0x45 1x45" }
      - { series: 'p2pkv_memory_kept{instance="keeper replaced"}', values: "1x38 0x2 1x50" }
      - { series: 'p2pkv_memory_cold_start{instance="a", cause="crashes"}', values: "1x90" }
      - { series: 'p2pkv_memory_cold_start{instance="rebooted", cause="new"}', values: "1x90" }
      - { series: 'p2pkv_memory_fenced_slots{instance="a"}', values: "8x45 0x45" }
      - { series: 'p2pkv_memory_fenced_slots{instance="just restarted"}', values: "0x38 8x2 0x50" }
      - { series: 'p2pkv_memory_corrupt_blocks_total{instance="a"}', values: "_x35 2x55" }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - { labels: '{alertname="P2pkvMemoryNotKept", instance="a"}', value: 1 }
          - { labels: '{alertname="P2pkvColdStart", instance="a"}', value: 1 }
          - { labels: '{alertname="P2pkvMemoryFenced", instance="a"}', value: 1 }
          - { labels: '{alertname="P2pkvBlocksRejected", instance="a"}', value: 1 }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 70m

  # In the following tests, each query returns the alerts that have fired at any time so far.
  - name: a new node starts slowly, a replaced pod fails, and another target of a mixed job is down
    interval: 1m
    input_series:
      - { series: 'up{job="cell", instance="old", node="1"}', values: "1x9 stale" }
      - { series: 'p2pkv_ready{job="cell", instance="old", node="1"}', values: "1x9 stale" }
      - { series: 'up{job="cell", instance="replacement", node="1"}', values: "_x10 0x50" }
      - { series: 'up{job="cell", instance="slow", node="2"}', values: "0x20 1x40" }
      - { series: 'p2pkv_ready{job="cell", instance="slow", node="2"}', values: "_x21 1x40" }
      - { series: 'up{job="cell", instance="never starts", node="3"}', values: "0x60" }
      - { series: 'up{job="pods", instance="agent"}', values: "1x9 0x50" }
      - { series: 'p2pkv_ready{job="pods", instance="agent"}', values: "1x9 stale" }
      - { series: 'up{job="pods", instance="router"}', values: "1x9 0x50" }
      - { series: 'up{job="pods", instance="engine"}', values: "1x60" }
    promql_expr_test:
      - expr: group by (instance) (max_over_time(ALERTS{alertname="P2pkvAgentDown", alertstate="firing"}[1d]))
        eval_time: 15m
        exp_samples:
          - { labels: '{instance="replacement"}', value: 1 }
          - { labels: '{instance="agent"}', value: 1 }
      - expr: group by (instance) (max_over_time(ALERTS{alertname="P2pkvAgentDown", alertstate="firing"}[1d]))
        eval_time: 60m
        exp_samples:
          - { labels: '{instance="replacement"}', value: 1 }
          - { labels: '{instance="agent"}', value: 1 }
          - { labels: '{instance="never starts"}', value: 1 }

  - name: a drain counts only if it is forgotten
    interval: 1m
    input_series:
      - { series: 'p2pkv_ready{instance="planned"}', values: "1x9 0x20 1x60" }
      - { series: 'p2pkv_draining{instance="planned"}', values: "0x9 1x20 0x60" }
      - { series: 'p2pkv_ready{instance="forgotten"}', values: "1x9 0x80" }
      - { series: 'p2pkv_draining{instance="forgotten"}', values: "0x9 1x80" }
    promql_expr_test:
      - expr: group by (instance) (max_over_time(ALERTS{alertname="P2pkvAgentNotReady", alertstate="firing"}[1d]))
        eval_time: 60m
      - expr: group by (instance) (max_over_time(ALERTS{alertname="P2pkvAgentNotReady", alertstate="firing"}[1d]))
        eval_time: 90m
        exp_samples:
          - { labels: '{instance="forgotten"}', value: 1 }

  - name: a rolling update counts only if it stalls
    interval: 1m
    input_series:
      - { series: 'p2pkv_agent_info{job="rolling", instance="a", version="2"}', values: "1x150" }
      - { series: 'p2pkv_agent_info{job="rolling", instance="b", version="1"}', values: "1x39 stale" }
      - { series: 'p2pkv_agent_info{job="rolling", instance="b", version="2"}', values: "_x40 1x110" }
      - { series: 'p2pkv_agent_info{job="rolling", instance="c", version="1"}', values: "1x79 stale" }
      - { series: 'p2pkv_agent_info{job="rolling", instance="c", version="2"}', values: "_x80 1x70" }
      - { series: 'p2pkv_agent_info{job="rolling", instance="d", version="1"}', values: "1x119 stale" }
      - { series: 'p2pkv_agent_info{job="rolling", instance="d", version="2"}', values: "_x120 1x30" }
      - { series: 'p2pkv_agent_info{job="stalled", instance="a", version="2"}', values: "1x150" }
      - { series: 'p2pkv_agent_info{job="stalled", instance="b", version="1"}', values: "1x150" }
    promql_expr_test:
      - expr: group by (job) (max_over_time(ALERTS{alertname="P2pkvVersionSkew", alertstate="firing"}[1d]))
        eval_time: 150m
        exp_samples:
          - { labels: '{job="stalled"}', value: 1 }

  - name: a large host needs no more free memory than a small one
    interval: 1m
    input_series:
      - { series: 'p2pkv_memory_available_bytes{instance="ample"}', values: "4e10x20" }
      - { series: 'p2pkv_memory_total_bytes{instance="ample"}', values: "2e12x20" }
      - { series: 'p2pkv_arena_bytes{instance="ample"}', values: "1e12x20" }
      - { series: 'p2pkv_memory_available_bytes{instance="short"}', values: "4e9x20" }
      - { series: 'p2pkv_memory_total_bytes{instance="short"}', values: "2e12x20" }
      - { series: 'p2pkv_arena_bytes{instance="short"}', values: "1e12x20" }
    promql_expr_test:
      - expr: group by (instance) (max_over_time(ALERTS{alertname="P2pkvMemoryShort", alertstate="firing"}[1d]))
        eval_time: 20m
        exp_samples:
          - { labels: '{instance="short"}', value: 1 }

  - name: occasional failed pulls on a quiet node
    interval: 1m
    input_series:
      - { series: 'p2pkv_peer_failed_blocks_total{instance="a", reason="connection_lost"}', values: "0x9 500x8 1000x30" }
      - { series: 'p2pkv_index_promised_blocks_total{instance="a", result="failed"}', values: "0x9 500x8 1000x30" }
    promql_expr_test:
      - expr: group by (instance) (max_over_time(ALERTS{alertname="P2pkvPullsFailing", alertstate="firing"}[1d]))
        eval_time: 50m

  - name: a busy object store fails a few requests
    interval: 1m
    input_series:
      - { series: 'p2pkv_shared_errors_total{instance="busy"}', values: "0+6x30" }
      - { series: 'p2pkv_shared_written_blocks_total{instance="busy"}', values: "0+60000x30" }
      - { series: 'p2pkv_shared_eviction_errors_total{instance="busy"}', values: "1x30" }
      - { series: 'p2pkv_shared_errors_total{instance="cannot delete"}', values: "0+1x30" }
      - { series: 'p2pkv_shared_eviction_errors_total{instance="cannot delete"}', values: "0+1x30" }
      - { series: 'p2pkv_shared_written_blocks_total{instance="cannot delete"}', values: "0+60000x30" }
      - { series: 'p2pkv_shared_errors_total{instance="not writable"}', values: "0+6x30" }
      - { series: 'p2pkv_shared_written_blocks_total{instance="not writable"}', values: "0x30" }
    promql_expr_test:
      - expr: group by (instance) (max_over_time(ALERTS{alertname="P2pkvSharedStorageFailing", alertstate="firing"}[1d]))
        eval_time: 30m
        exp_samples:
          - { labels: '{instance="cannot delete"}', value: 1 }
          - { labels: '{instance="not writable"}', value: 1 }

  - name: unwritten blocks count unless their prompts never return
    interval: 1m
    input_series:
      - { series: 'p2pkv_disk_missed_blocks_total{job="ended", instance="ended"}', values: "0+50x60" }
      - { series: 'p2pkv_disk_written_blocks_total{job="ended", instance="ended"}', values: "0x60" }
      - { series: 'p2pkv_prompt_tokens_total{job="ended", instance="ended"}', values: "0+1000x60" }
      - { series: 'p2pkv_computed_tokens_total{job="ended", instance="ended", cause="evicted"}', values: "0+1x60" }
      - { series: 'p2pkv_disk_missed_blocks_total{job="returning", instance="returning"}', values: "0+50x60" }
      - { series: 'p2pkv_disk_written_blocks_total{job="returning", instance="returning"}', values: "0x60" }
      - { series: 'p2pkv_prompt_tokens_total{job="returning", instance="returning"}', values: "0+1000x60" }
      - { series: 'p2pkv_computed_tokens_total{job="returning", instance="returning", cause="evicted"}', values: "0+100x60" }
    promql_expr_test:
      - expr: group by (instance) (max_over_time(ALERTS{alertname="P2pkvTierNotWritten", alertstate="firing"}[1d]))
        eval_time: 60m
        exp_samples:
          - { labels: '{instance="returning"}', value: 1 }

  - name: a joining peer is not hidden
    interval: 1m
    input_series:
      - { series: 'p2pkv_peers{instance="joining", state="unreachable"}', values: "0 1 0x20" }
      - { series: 'p2pkv_peers_hidden{instance="joining"}', values: "0x22" }
      - { series: 'p2pkv_peers{instance="dead", state="unreachable"}', values: "0 1 0x20" }
      - { series: 'p2pkv_peers_hidden{instance="dead"}', values: "0 1 0x20" }
    promql_expr_test:
      - expr: group by (instance) (max_over_time(ALERTS{alertname="P2pkvPeersHidden", alertstate="firing"}[1d]))
        eval_time: 20m
        exp_samples:
          - { labels: '{instance="dead"}', value: 1 }

  - name: a seed is down
    interval: 1m
    input_series:
      - { series: 'p2pkv_seeds_refused{job="joined", instance="0", reason="silent"}', values: "1x20" }
      - { series: 'p2pkv_peers{job="joined", instance="0", state="alive"}', values: "1x20" }
      - { series: 'p2pkv_ready{job="joined", instance="0"}', values: "1x20" }
      - { series: 'p2pkv_ready{job="joined", instance="1"}', values: "1x20" }
      - { series: 'p2pkv_seeds_refused{job="alone", instance="0", reason="silent"}', values: "1x20" }
      - { series: 'p2pkv_peers{job="alone", instance="0", state="alive"}', values: "0x20" }
      - { series: 'p2pkv_ready{job="alone", instance="0"}', values: "1x20" }
      - { series: 'p2pkv_seeds_refused{job="partitioned", instance="0", reason="silent"}', values: "1x20" }
      - { series: 'p2pkv_peers{job="partitioned", instance="0", state="alive"}', values: "1x20" }
      - { series: 'p2pkv_ready{job="partitioned", instance="0"}', values: "1x20" }
      - { series: 'p2pkv_ready{job="partitioned", instance="1"}', values: "1x20" }
      - { series: 'p2pkv_ready{job="partitioned", instance="2"}', values: "1x20" }
    promql_expr_test:
      - expr: group by (job) (max_over_time(ALERTS{alertname="P2pkvSeedsRefused", alertstate="firing"}[1d]))
        eval_time: 20m
        exp_samples:
          - { labels: '{job="alone"}', value: 1 }
          - { labels: '{job="partitioned"}', value: 1 }
