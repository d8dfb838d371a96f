# Tests of the chart's recording rules, for `promtool test rules`.
rule_files: [../../helm/p2pkv/files/recording-rules.yaml]
tests:
  - name: the backlog adds all routers and engines of each model
    input_series:
      - { series: 'vllm:num_requests_waiting{instance="a", engine="0", model_name="alpha"}', values: "1" }
      - { series: 'vllm:num_requests_waiting{instance="a", engine="1", model_name="alpha"}', values: "2" }
      - { series: 'vllm_num_requests_waiting{instance="b", engine="0", model_name="alpha"}', values: "4" }
      - { series: 'vllm:num_requests_waiting_by_reason{instance="a", engine="0", model_name="alpha"}', values: "1" }
      - { series: 'vllm:num_requests_waiting{instance="c", engine="0", model_name="beta"}', values: "0" }
      - { series: 'p2pkv_router_num_requests_waiting{instance="r1", model_name="alpha"}', values: "10" }
      - { series: 'p2pkv_router_num_requests_waiting{instance="r2", model_name="alpha"}', values: "20" }
      - { series: 'p2pkv_router_num_requests_waiting{instance="r1", model_name="beta"}', values: "0" }
      - { series: 'p2pkv_router_queue_requests{instance="r1", priority="0"}', values: "10" }
    promql_expr_test:
      - expr: model_name:p2pkv_requests_waiting:sum
        exp_samples:
          - { labels: 'model_name:p2pkv_requests_waiting:sum{model_name="alpha"}', value: 37 }
          - { labels: 'model_name:p2pkv_requests_waiting:sum{model_name="beta"}', value: 0 }

  - name: the backlog needs neither a router nor the engines' metrics
    input_series:
      - { series: 'vllm:num_requests_waiting{instance="a", engine="0", model_name="alpha"}', values: "3" }
      - { series: 'p2pkv_router_num_requests_waiting{instance="r1", model_name="beta"}', values: "5" }
    promql_expr_test:
      - expr: model_name:p2pkv_requests_waiting:sum
        exp_samples:
          - { labels: 'model_name:p2pkv_requests_waiting:sum{model_name="alpha"}', value: 3 }
          - { labels: 'model_name:p2pkv_requests_waiting:sum{model_name="beta"}', value: 5 }

  - name: each SGLang scheduler counts once
    input_series:
      - { series: 'sglang:num_queue_reqs{instance="a", dp_rank="0", tp_rank="0", priority="", model_name="m"}', values: "3" }
      - { series: 'sglang:num_queue_reqs{instance="a", dp_rank="0", tp_rank="0", priority="1", model_name="m"}', values: "2" }
      - { series: 'sglang:num_queue_reqs{instance="a", dp_rank="0", tp_rank="1", priority="", model_name="m"}', values: "3" }
      - { series: 'sglang:num_queue_reqs{instance="a", dp_rank="1", tp_rank="2", priority="", model_name="m"}', values: "4" }
      - { series: 'sglang:num_queue_reqs{instance="b", tp_rank="0", pp_rank="0", model_name="m"}', values: "10" }
      - { series: 'sglang:num_queue_reqs{instance="b", tp_rank="0", pp_rank="1", model_name="m"}', values: "10" }
      - { series: 'sglang:num_decode_prealloc_queue_reqs{instance="b", tp_rank="0", model_name="m"}', values: "20" }
      - { series: 'sglang:num_decode_transfer_queue_reqs{instance="b", tp_rank="0", model_name="m"}', values: "40" }
      - { series: 'p2pkv_router_num_requests_waiting{instance="r1", model_name="m"}', values: "100" }
    promql_expr_test:
      - expr: model_name:p2pkv_requests_waiting:sum
        exp_samples:
          - { labels: 'model_name:p2pkv_requests_waiting:sum{model_name="m"}', value: 177 }

  - name: running requests add all engines, and each SGLang scheduler once
    input_series:
      - { series: 'vllm:num_requests_running{instance="a", engine="0", model_name="alpha"}', values: "1" }
      - { series: 'vllm:num_requests_running{instance="a", engine="1", model_name="alpha"}', values: "2" }
      - { series: 'vllm_num_requests_running{instance="b", engine="0", model_name="alpha"}', values: "4" }
      - { series: 'sglang:num_running_reqs{instance="c", dp_rank="0", tp_rank="0", priority="", model_name="m"}', values: "10" }
      - { series: 'sglang:num_running_reqs{instance="c", dp_rank="0", tp_rank="0", priority="1", model_name="m"}', values: "6" }
      - { series: 'sglang:num_running_reqs{instance="c", dp_rank="0", tp_rank="1", priority="", model_name="m"}', values: "10" }
      - { series: 'sglang:num_running_reqs{instance="c", dp_rank="1", tp_rank="2", priority="", model_name="m"}', values: "20" }
    promql_expr_test:
      - expr: model_name:p2pkv_requests_running:sum
        exp_samples:
          - { labels: 'model_name:p2pkv_requests_running:sum{model_name="alpha"}', value: 7 }
          - { labels: 'model_name:p2pkv_requests_running:sum{model_name="m"}', value: 30 }
