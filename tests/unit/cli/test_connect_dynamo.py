"""``p2pkv connect`` on Dynamo's custom resources and workers. tests/dynamo runs the resulting options."""

import json
import subprocess
from copy import deepcopy
from pathlib import Path

import pytest

from p2pkv import __version__
from p2pkv.cli.manifests import documents
from p2pkv.cli.manifests.command_lines import NIXL_HOST
from p2pkv.cli.manifests.dynamo import EXECUTOR_ANNOTATION
from p2pkv.cli.manifests.workloads import Options, connect_all
from p2pkv.errors import InvalidArgument

EXAMPLE = Path(__file__).parents[3] / "examples" / "kubernetes" / "dynamo.yaml"
OURS = {"kv_connector": "P2PKVConnector", "kv_role": "kv_both"}
NIXL = '{"kv_connector": "NixlConnector", "kv_role": "kv_both"}'
OPTION = "--kv-transfer-config"


def container(*arguments, module="vllm", **fields):
    return {"image": "vllm-runtime", "command": ["python3", "-m", f"dynamo.{module}"], "args": [*arguments]} | fields


def resource(spec, kind="DynamoGraphDeployment"):
    return {"kind": kind, "metadata": {"name": "chat"}, "spec": spec}


def template(main):
    return {"spec": {"containers": [{"name": "main", **main}]}}


def alpha(worker, **fields):
    frontend = {"componentType": "frontend", "extraPodSpec": {"mainContainer": {"image": "vllm-runtime"}}}
    return resource({"services": {"front": frontend, "work": {"extraPodSpec": {"mainContainer": worker}, **fields}}})


def beta(worker, **fields):
    frontend = {"name": "front", "type": "frontend", "podTemplate": template({"image": "vllm-runtime"})}
    return resource({"components": [frontend, {"name": "work", "podTemplate": template(worker), **fields}]})


def components(graph):
    return graph["spec"].get("components") or list(graph["spec"]["services"].values())


def pod_of(graph):
    worker = components(graph)[1]
    return worker.get("extraPodSpec") or worker["podTemplate"]["spec"]


def main_of(graph):
    return pod_of(graph).get("mainContainer") or pod_of(graph)["containers"][0]


def connect(manifest, *, report=print, container=""):
    """Return the connected object, which must need no other object and no second change."""
    defaults = {"namespace": "", "directory": "/run/p2pkv", "group": 7841, "restricted": False}
    options = Options(image=f"p2pkv:{__version__}", container=container, **defaults)
    [once] = connect_all([deepcopy(manifest)], options, report)
    assert connect_all([deepcopy(once)], options, print) == [once]
    return once


@pytest.fixture(params=[alpha, beta])
def graph(request):
    return request.param


@pytest.mark.parametrize("named", ["", "main"])
def test_only_the_worker_changes(graph, named):
    original = graph(container())
    connected = connect(original, container=named)
    *timeout, option, value = main_of(connected)["args"]
    assert timeout == ["--shutdown-timeout", "20"]
    assert (option, json.loads(value)) == (OPTION, OURS)
    assert components(connected)[0] == components(original)[0]
    assert main_of(connected).keys() - main_of(original).keys() == {"env", "volumeMounts"}
    assert pod_of(connected).keys() - pod_of(original).keys() == {"securityContext", "initContainers", "volumes"}
    assert NIXL_HOST not in main_of(connected)["env"]


def test_the_operators_default_group_is_kept_only_where_it_applied(graph):
    original = graph(container())
    assert pod_of(connect(original))["securityContext"] == {"fsGroup": 1000, "supplementalGroups": [7841]}
    pod_of(original)["securityContext"] = {}
    assert pod_of(connect(original))["securityContext"] == {"supplementalGroups": [7841]}


def test_inherited_variables_are_extended_only_for_the_worker(graph):
    original = graph(container())
    key = "envs" if graph is alpha else "env"
    original["spec"][key] = [{"name": "PYTHONPATH", "value": "/app"}, {"name": "P2PKV_SOCKET", "value": "/own"}]
    connected = connect(original)
    extended = [{"name": "PYTHONPATH", "value": "/app:/p2pkv"}]
    assert connected["spec"][key] == original["spec"][key]
    assert main_of(connected)["env"] == extended
    assert components(connected)[1].get("envs") == (extended if graph is alpha else None)


@pytest.mark.parametrize("value", [f" '{NIXL}'", f"='{NIXL}'", f" \\\n {json.dumps(NIXL)}", ' "${KV}"'])
def test_the_operators_shell_passes_both_connectors(graph, value):
    script = f"""python3() {{ printf '%s\\n' "$@"; }}; A=$(echo "f(g(1))"); python3 -m dynamo.vllm {OPTION}{value} -x"""
    main = main_of(connect(graph({"args": [script], "env": [{"name": "KV", "value": NIXL}]})))
    environ = {"KV": main["env"][0]["value"]}
    received = subprocess.check_output(["/bin/sh", "-c", *main["args"]], env=environ, text=True).splitlines()
    assert received[-3:] == ["-x", "--shutdown-timeout", "20"]
    config = json.loads(received[-4].removeprefix(f"{OPTION}="))
    assert config["kv_connector_extra_config"]["connectors"] == [json.loads(NIXL), OURS]
    assert config["kv_load_failure_policy"] == "recompute"
    assert "command" not in main and NIXL_HOST in main["env"]


def test_nixl_address_is_not_added_where_the_operator_adds_it(graph):
    original = graph(container(OPTION, NIXL), multinode={"nodeCount": 2})
    assert NIXL_HOST not in main_of(connect(original))["env"]
    original["metadata"]["annotations"] = {EXECUTOR_ANNOTATION: "ray"}
    assert NIXL_HOST in main_of(connect(original))["env"]


def test_sglang_options_have_no_space_at_which_the_operator_could_insert_its_own(graph):
    backend = main_of(connect(graph(container(module="sglang"))))["args"][-1]
    assert "P2PKVLinker" in backend and " " not in backend


@pytest.mark.parametrize(("kind", "key"), [("Deployment", "template"), ("DynamoComponentDeployment", "podTemplate")])
def test_a_single_workload_gets_no_service_and_no_stop_delay(kind, key):
    [main] = connect(resource({key: template(container())}, kind))["spec"][key]["spec"]["containers"]
    assert OPTION in main["args"] and "lifecycle" not in main


def test_other_pods_of_the_same_image_are_not_taken_for_ray_workers():
    others = [template(container(module="frontend")), template(container("--no-enable-prefix-caching"))]
    notes = []
    connected = connect(resource({"pods": [template(container()), *others]}, "PodCliqueSet"), report=notes.append)
    assert connected["spec"]["pods"][1:] == others
    [warning] = (note for note in notes if note.startswith("warning"))
    assert "--no-enable-prefix-caching" in warning


@pytest.mark.parametrize(
    ("worker", "cause"),
    [
        (container(module="trtllm"), "configuration file"),
        (container("--embedding-worker"), "does not generate text"),
        (container("--disaggregation-mode=decode", module="sglang"), "without a prefix cache"),
        (container("--no-enable-prefix-caching"), "prefix-caching"),
        (container(env=[{"name": "DYN_VLLM_DISAGGREGATION_MODE", "value": "prefill"}]), "prefill worker without"),
        (container("--connector", "kvbm"), "already has --connector"),
        (container(OPTION, '{"kv_connector": "PdConnector", "connectors": ["NixlConnector"]}'), "already has"),
        (container(OPTION, '{"kv_connector": "NixlConnector", "engine_id": "a"}'), "already has"),
        (container(OPTION, "$(FROM_A_SECRET)"), "already has"),
        (container(env={"A": "b"}), "malformed"),
    ],
)
def test_errors_name_the_component_and_the_cause(graph, worker, cause):
    with pytest.raises(InvalidArgument, match=rf"chat \(work\).*{cause}"):
        connect(graph(worker))


def test_the_example_lacks_nothing():
    [example] = documents.load(EXAMPLE.read_bytes(), EXAMPLE.name)
    assert connect(example) == example


@pytest.mark.parametrize(
    "worker",
    [
        {"args": ['python3 -m dynamo.sglang --disaggregation-mode="decode"']},
        {"args": ['MODE=decode\npython3 -m dynamo.sglang --disaggregation-mode "${MODE}"']},
        {"args": ['python3 -m dynamo.sglang --disaggregation-mode "${MODE:-decode}"']},
        {"args": ['MODE="${ROLE:-decode}"\npython3 -m dynamo.sglang --disaggregation-mode $MODE']},
        container("--disaggregation-mode", "$(MODE)", module="sglang", env=[{"name": "MODE", "value": "decode"}]),
        {"args": ["export FLAGS=--no-enable-prefix-caching && python3 -m dynamo.vllm $FLAGS"]},
        {"args": ["export DYN_VLLM_DISAGGREGATION_MODE='encode'\npython3 -m dynamo.vllm"]},
    ],
)
def test_exclusions_are_found_in_quotes_and_variables(worker):
    with pytest.raises(InvalidArgument, match=r"decode workers|prefix-caching|does not generate"):
        connect(beta(worker))


@pytest.mark.parametrize(
    "command",
    [
        "vllm serve model --no-enable-prefix-caching",
        "python3 -m sglang.launch_server --disaggregation-mode decode",
    ],
)
def test_engines_without_dynamo_are_also_left_alone_if_they_would_not_share(command):
    server = {"image": "engine", "command": ["sh", "-c", command]}
    with pytest.raises(InvalidArgument, match=r"prefix.cach"):
        connect(resource({"template": template(server)}, "Deployment"))


@pytest.mark.parametrize(
    "worker",
    [
        container("--no-embedding-worker"),
        {
            "args": ["python3 -m dynamo.sglang --disaggregation-mode ${MODE:-decode}"],
            "env": [{"name": "MODE", "value": "prefill"}],
        },
    ],
)
def test_a_negated_option_or_an_unused_default_excludes_nothing(worker):
    assert "P2PKV" in str(main_of(connect(beta(worker)))["args"])
