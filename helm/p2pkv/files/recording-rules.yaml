# Recording rules for Prometheus' rule_files or a PrometheusRule. docs/guide/kubernetes.md shows how to scale by them.
groups:
  - name: p2pkv.backlog
    rules:
      # The requests that wait for a model, inside its engines and in the routers.
      # SGLang repeats each scheduler's gauges for every tensor- and pipeline-parallel rank, and for every priority.
      # Some scrape configurations replace the colon in the engines' metric names.
      - record: model_name:p2pkv_requests_waiting:sum
        expr: |
          sum by (model_name) (
            {__name__=~"vllm[:_]num_requests_waiting|p2pkv_router_num_requests_waiting"}
              or max without (tp_rank, pp_rank, moe_ep_rank, priority) (
                label_replace(
                  {__name__=~"sglang[:_]num_(grammar_|prefill_bootstrap_|decode_prealloc_|decode_transfer_)?queue_reqs"},
                  "gauge", "$1", "__name__", "(.+)"
                )
              )
          )
      # The requests that a model's engines are running. A fleet that keeps up has no backlog, so only this shows its load.
      - record: model_name:p2pkv_requests_running:sum
        expr: |
          sum by (model_name) (
            {__name__=~"vllm[:_]num_requests_running"}
              or max without (tp_rank, pp_rank, moe_ep_rank, priority) ({__name__=~"sglang[:_]num_running_reqs"})
          )
