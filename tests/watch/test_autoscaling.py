"""The recording rules for autoscalers, and the Kubernetes guide's example that uses them."""

import json
from pathlib import Path

import yaml

from tests.unit.docs.fences import blocks
from tests.watch.prometheus import FILES, promtool

ROOT = Path(__file__).parents[2]
RECORDING_RULES = FILES / "recording-rules.yaml"


def test_recording_rule_adds_the_routers_backlog_to_the_engines():
    promtool("check", "rules", RECORDING_RULES)
    promtool("test", "rules", Path(__file__).with_name("recording-rules.test.yaml"))


def test_guides_queries_return_the_load_of_the_example_deployment(tmp_path):
    [example] = [block for block in blocks(ROOT / "docs/guide/kubernetes.md") if "ScaledObject" in block.text]
    scaled_object = yaml.safe_load(example.text)["spec"]
    deployment = next(yaml.safe_load_all((ROOT / "examples/kubernetes/vllm.yaml").read_text()))
    assert scaled_object["scaleTargetRef"]["name"] == deployment["metadata"]["name"]
    model = deployment["spec"]["template"]["spec"]["containers"][0]["command"][-1]
    series = [
        {"series": f'vllm:num_requests_waiting{{model_name="{model}"}}', "values": "1"},
        {"series": f'p2pkv_router_num_requests_waiting{{model_name="{model}"}}', "values": "16"},
        {"series": 'p2pkv_router_num_requests_waiting{model_name="another"}', "values": "100"},
        {"series": f'vllm:num_requests_running{{model_name="{model}"}}', "values": "40"},
    ]
    triggers = [trigger["metadata"] for trigger in scaled_object["triggers"]]
    assert all(trigger["ignoreNullValues"] == "false" for trigger in triggers)
    queries = [
        {"expr": trigger["query"], "exp_samples": [{"labels": "{}", "value": expected}]}
        for trigger, expected in zip(triggers, (17, 40), strict=True)
    ]
    test = {"rule_files": [str(RECORDING_RULES)], "tests": [{"input_series": series, "promql_expr_test": queries}]}
    (tmp_path / "test.json").write_text(json.dumps(test))
    promtool("test", "rules", tmp_path / "test.json")
