"""``p2pkv connect`` on the shapes of llm-d, KServe and production-stack. Patched commands run in a real shell."""

import json
import shlex
from copy import deepcopy

import pytest

from p2pkv.cli.manifests.documents import pod_specs
from p2pkv.cli.manifests.workloads import Options, connect_all
from p2pkv.errors import InvalidArgument
from tests.unit.cli.stacks import (
    IMAGE,
    NIXL,
    OURS,
    POD_IP,
    connectors,
    from_field,
    kserve_container,
    kserve_pod,
    kserve_preset,
    kserve_resource,
    llm_d_decoder,
    production_stack,
    received,
    script_container,
    variables,
    workload,
)

OPTION = "--kv-transfer-config"
CONFIG = "LLMInferenceServiceConfig"
TEXT = json.dumps(NIXL)
COMPACT = TEXT.replace(" ", "")
QUOTED = f"{OPTION} '{TEXT}'"
OFFLOADING = {"kv_connector": "OffloadingConnector", "kv_role": "kv_both"}
BY_MODE = f"""\
case "${{MODE:-off}}" in
  cpu|disk) KV='{json.dumps(OFFLOADING)}' ;;
  *)
    KV='{TEXT}'
    ;;
esac
vllm serve m {OPTION} "$KV"
"""


def multi(*children):
    extra = {"connectors": children}
    return json.dumps({"kv_connector": "MultiConnector", "kv_role": "kv_both", "kv_connector_extra_config": extra})


def connect(*objects, notes=None):
    """Return the given objects after the change, which a second run must keep."""
    options = Options(image="p2pkv", container="", namespace="", directory="/run/p2pkv", group=7841, restricted=False)
    once = connect_all(deepcopy(list(objects)), options, print if notes is None else notes.append)
    assert connect_all(deepcopy(once), options, print) == once
    return once[-len(objects) :]


def engine_of(manifest):
    return next(pod_specs(manifest))["containers"][0]


@pytest.mark.parametrize(
    "container",
    [
        engine_of(llm_d_decoder()),
        engine_of(production_stack(OPTION, TEXT)),
        engine_of(production_stack(f"--kv_transfer_config={TEXT}")),
        engine_of(production_stack(OPTION, multi(NIXL))),
        engine_of(production_stack(OPTION, multi(NIXL, OURS))),
        engine_of(production_stack(OPTION, "$(KV)")) | {"env": variables(KV=TEXT)},
        script_container(f"vllm serve m {OPTION} {json.dumps(TEXT)}"),
        script_container(f"vllm serve m {OPTION} " + "".join(f"\\{each}" for each in COMPACT)),
        script_container(f"vllm serve m {OPTION} '{multi(NIXL)}'"),
        script_container("vllm serve m $(ARGS)", env=variables(ARGS=QUOTED)),
        script_container("vllm serve m $ARGS", env=variables(ARGS=f"{OPTION} {COMPACT}")),
        script_container('rm -f stale; exec vllm serve "$@"', "m", OPTION, TEXT),
        script_container('exec "$@"', "vllm", "serve", "m", OPTION, TEXT),
        script_container('eval "vllm serve m $@"', OPTION, f"'{TEXT}'"),
        script_container(f"eval {json.dumps(f'vllm serve m {QUOTED}')}"),
        script_container(f"eval {shlex.quote(f'vllm serve m {OPTION} {json.dumps(TEXT)}')}"),
        script_container(f'COMMAND={json.dumps(f"vllm serve m {QUOTED}")}\neval "$COMMAND"'),
        script_container(f'A=(\n "vllm"\n serve m\n)\nA+=({QUOTED})\necho "${{A[@]}}" >&2\nexec "${{A[@]}}"'),
        script_container(f'A="{OPTION} $KV"; [ -n "$B" ] && A="$A -x"; vllm serve $A', env=variables(KV=COMPACT)),
        script_container(f'if [ -n "$A" ]; then vllm serve {OPTION} "$KV"; else vllm serve m {OPTION} "$KV"; fi',
                         env=variables(KV=TEXT)),
        script_container(f"cat > notes <<EOF\nit's not vllm serve\nEOF\nvllm serve m {QUOTED}"),
        script_container(f"export PYTHONPATH=/a${{PYTHONPATH:+:$PYTHONPATH}}; vllm serve m {QUOTED}"),
        script_container(BY_MODE),
        kserve_container(kserve_preset(), kserve_pod(env=variables(VLLM_ADDITIONAL_ARGS=f"{QUOTED}\n"))),
    ],
)  # fmt: skip
def test_nixl_is_combined_through_any_quoting(container, tmp_path):
    before = received(container, tmp_path)
    [connected] = connect(workload(container))
    after = received(engine_of(connected), tmp_path)
    assert connectors(after) == [NIXL, OURS]
    others = [word for word in after if "{" not in word]
    if "--shutdown-timeout" not in before:
        at = others.index("--shutdown-timeout")
        del others[at : at + 2]
    assert others == [word for word in before if "{" not in word]


@pytest.mark.parametrize("address", ["$(POD_IP)", "'\"${POD_IP}\"'"])
def test_variables_in_the_users_connector_still_expand(address, tmp_path):
    script = f'vllm serve m {OPTION} \'{TEXT[:-1]}, "kv_ip": "{address}"}}\''
    [connected] = connect(workload(script_container(script, env=[from_field("POD_IP")])))
    assert connectors(received(engine_of(connected), tmp_path)) == [NIXL | {"kv_ip": POD_IP}, OURS]


@pytest.mark.parametrize("original", [llm_d_decoder(), production_stack()])
def test_sidecars_are_unchanged(original):
    before, after = (next(pod_specs(each)) for each in (original, *connect(original)))
    assert after["containers"][1:] == before["containers"][1:]
    assert after["initContainers"][:-1] == before.get("initContainers", [])


@pytest.mark.parametrize(
    ("manifest", "cause"),
    [
        (production_stack("--no-enable-prefix-caching"), "vllmConfig.enablePrefixCaching: true"),
        (production_stack("--no_enable_prefix_caching", OPTION, json.dumps(OURS)), "enablePrefixCaching"),
        (
            production_stack("--no-enable-prefix-caching", OPTION, '{"kv_connector": "LMCacheConnectorV1"}'),
            "lmcacheConfig.enabled: false.*enablePrefixCaching",
        ),
        (production_stack("--mm-encoder-only", "--no-enable-prefix-caching"), "only encodes media"),
        (production_stack("--prefix-caching-hash-algo", "xxhash"), "PYTHONHASHSEED"),
        (workload(script_container("VLLM_USE_RAY_V2_EXECUTOR_BACKEND=0 vllm serve -pp 2")), "Ray executor"),
        (production_stack(OPTION, multi(NIXL, OFFLOADING)), "already has OffloadingConnector"),
        (production_stack(OPTION, multi()), "has no connectors"),
        (production_stack(OPTION, '{"kv_connector": "MooncakeConnector"}'), "MooncakeConnector.*MultiConnector"),
        (workload(script_container(BY_MODE, env=variables(MODE="disk"))), "already has OffloadingConnector"),
        (workload(script_container(BY_MODE, env=[from_field("MODE")])), "cannot be read"),
        (workload(script_container(BY_MODE) | {"envFrom": [{"configMapRef": {"name": "a"}}]}), "cannot be read"),
        (workload(script_container(f'if [ -d /a ]; then A="{OPTION} $K"; fi; vllm serve $A', env=variables(K=COMPACT))),
         "under a condition"),
        (workload(script_container('eval "$A"', env=variables(A="vllm serve m; wait"))), "would not pass"),
        (workload(script_container("export VLLM_PLUGINS=a; vllm serve")), "replaces VLLM_PLUGINS"),
        (workload(script_container("A=aaaa;" + "A=$A$A;" * 40 + "vllm serve")), "expand to more than"),
        (workload(script_container("vllm serve") | {"resources": {"limits": {"google.com/tpu": 4}}}), "TPUs"),
        (kserve_resource("VLLMRuntime"), "connect the Deployment"),
        (kserve_resource(baseRefs=[{"name": "base"}]), "base, which the manifest lacks"),
        (kserve_resource(prefill={"kvCacheOffloading": {"cpu": "1Gi"}}), "kvCacheOffloading"),
        (kserve_resource(template=kserve_pod(env=[from_field("VLLM_ADDITIONAL_ARGS")])), "literal value"),
        (kserve_resource(template=kserve_pod(args=["--no-enable-prefix-caching"])), "prefix-caching"),
        (kserve_resource("InferenceService", predictor={"model": {"modelFormat": {"name": "huggingface"}}}),
         "model format vLLM"),
    ],
)  # fmt: skip
def test_a_refusal_says_what_to_change(manifest, cause):
    with pytest.raises(InvalidArgument, match=cause):
        connect(manifest)


def test_the_offloading_connector_needs_no_prefix_cache():
    line = json.dumps(OURS | {"kv_connector": "P2PKVOffloadingConnector"})
    [connected] = connect(production_stack("--no-enable-prefix-caching", OPTION, line))
    assert engine_of(connected)["args"] == ["--shutdown-timeout", "25"]


@pytest.mark.parametrize(("options", "count"), [("", 1), ("--enable-cumem-allocator", 0)])
def test_expandable_segments_cost_only_direct_reads(options, count, tmp_path):
    script = f"export PYTORCH_CUDA_ALLOC_CONF=expandable_segments:True && vllm serve m {options}"
    notes = []
    [connected] = connect(workload(script_container(script)), notes=notes)
    assert connectors(received(engine_of(connected), tmp_path)) == [OURS]
    assert sum("without direct reads" in note for note in notes) == count


def test_what_cannot_be_checked_gets_a_warning():
    manifest = workload(script_container("vllm serve m $EXTRA_ARGS", env=[from_field("EXTRA_ARGS")]))
    manifest["metadata"]["ownerReferences"] = [{"kind": "VLLMRuntime", "name": "a", "controller": True}]
    notes = []
    connect(manifest, notes=notes)
    hidden, owned = (note for note in notes if note.startswith("warning"))
    assert "EXTRA_ARGS uses valueFrom" in hidden and "VLLMRuntime/a, may undo" in owned


def test_a_service_without_pod_specs_connects_the_presets_of_both_roles(tmp_path):
    notes = []
    [service] = connect(kserve_resource(prefill={}), notes=notes)
    assert "preset chooses the image" in notes[-1]
    for pod in service["spec"]["template"], service["spec"]["prefill"]["template"]:
        assert pod["containers"][0].keys() == {"name", "env", "volumeMounts"}
        arguments = received(kserve_container(kserve_preset(), pod), tmp_path)
        assert connectors(arguments) == [OURS]
        assert arguments.count("--shutdown-timeout") == 1


def test_a_service_extends_what_it_inherits(tmp_path):
    inherited = [from_field("POD_IP"), *variables(A="b", VLLM_ADDITIONAL_ARGS=f"--host $(POD_IP) {QUOTED}")]
    base = kserve_pod(env=inherited, args=["--seed=1"]) | {"securityContext": {"supplementalGroups": [5]}}
    config = kserve_resource(CONFIG, "base", template=base, worker=base)
    notes = []
    unchanged, service = connect(config, kserve_resource(baseRefs=[{"name": "base"}]), notes=notes)
    assert unchanged == config
    assert not any(note.startswith("warning") for note in notes)
    for pod in service["spec"]["template"], service["spec"]["worker"]:
        arguments = received(kserve_container(kserve_preset(), base, pod), tmp_path)
        assert connectors(arguments) == [NIXL, OURS]
        assert {POD_IP, "--seed=1"} < set(arguments)
        assert pod["securityContext"]["supplementalGroups"] == [5, 7841]
        names = [variable["name"] for variable in pod["containers"][0]["env"]]
        assert names == ["POD_IP", "VLLM_ADDITIONAL_ARGS", "P2PKV_SOCKET", "PYTHONPATH"]


@pytest.mark.parametrize(("additional", "expected"), [("--seed 1\n", [OURS]), (QUOTED, [NIXL])])
def test_a_connected_preset_does_not_displace_the_options_of_a_service(additional, expected, tmp_path):
    notes = []
    [preset] = connect(kserve_resource(CONFIG, template=kserve_preset()), notes=notes)
    service = kserve_pod(env=variables(VLLM_ADDITIONAL_ARGS=additional))
    assert connectors(received(kserve_container(preset["spec"]["template"], service), tmp_path)) == expected
    assert "sets its own connector" in notes[-1]


def test_a_predictor_is_connected_and_its_runtime_is_not():
    container = {"name": "kserve-container", "image": IMAGE, "command": ["vllm", "serve"]}
    runtime = kserve_resource("ServingRuntime", containers=[container])
    original = kserve_resource("InferenceService", predictor={"model": {"modelFormat": {"name": "vLLM"}}})
    unchanged, service = connect(runtime, original)
    predictor = service["spec"]["predictor"]
    assert unchanged == runtime
    assert predictor.keys() == {"model", "securityContext", "volumes", "initContainers"}
    assert predictor["model"].keys() == {"modelFormat", "args", "env", "volumeMounts"}
    assert connectors(predictor["model"]["args"]) == [OURS]


def test_llm_ds_image_starts_vllm_without_a_command():
    [connected] = connect(workload({"name": "vllm", "image": "ghcr.io/llm-d/llm-d-cuda:main", "args": ["--model=m"]}))
    assert connectors(engine_of(connected)["args"]) == [OURS]


@pytest.mark.parametrize("subject", ["${LWS_WORKER_INDEX:-0}", "$INDEX", "$ROLE"])
def test_every_branch_that_a_pod_may_take_is_connected(subject):
    script = f"""\
INDEX=${{LWS_WORKER_INDEX:-0}}
read ROLE <<< "$LWS_WORKER_INDEX"
case {subject} in
  0) vllm serve m ;;
  *) vllm serve m --headless ;;
esac"""
    (manifest,) = connect(workload(script_container(script, env=variables(ROLE="0"))))
    assert engine_of(manifest)["command"][2].count("P2PKVConnector") == 2


@pytest.mark.parametrize("script", ['set -- {}; vllm serve m "$@"', 'run() {{\nvllm serve m "$@"\n}}\nrun {}'])
def test_a_connector_that_is_passed_on_is_not_overridden(script):
    with pytest.raises(InvalidArgument, match="may pass it on"):
        connect(workload(script_container(script.format(QUOTED))))


FROM_CONFIG_MAP = {"envFrom": [{"configMapRef": {"name": "engine"}}]}


@pytest.mark.parametrize(
    ("container", "named"),
    [
        (script_container("A=$(cat /options); vllm serve m $A"), "$(cat /options)"),
        (script_container("vllm serve $MODEL --port $PORT $EXTRA") | FROM_CONFIG_MAP, "$EXTRA is"),
        (script_container("vllm serve m --prefix-caching-hash-algo xxhash") | FROM_CONFIG_MAP, "PYTHONHASHSEED"),
        (engine_of(llm_d_decoder(nixl=NIXL | {"kv_load_failure_policy": "fail"})), "becomes recompute"),
    ],
)
def test_what_is_unchecked_or_changed_is_reported(container, named):
    notes = []
    connect(workload(container), notes=notes)
    assert sum(named in note for note in notes) == 1, notes
    assert not any("$MODEL" in note or "$PORT" in note for note in notes)


def test_options_follow_a_process_substitution():
    (manifest,) = connect(workload(script_container("vllm serve m --chat-template <(echo a) --port 1 > log")))
    assert "--chat-template <(echo a) --port 1 --" in engine_of(manifest)["command"][2]


@pytest.mark.parametrize(
    ("container", "warning"),
    [
        (script_container("VLLM_PLUGINS= python3 warm.py; exec vllm serve m"), None),
        (script_container("(export PYTHONPATH=/tools; python3 warm.py); vllm serve m"), "sets PYTHONPATH"),
        (script_container("if [ -d /app ]; then export PYTHONPATH=/app; fi; vllm serve m"), "sets PYTHONPATH"),
        (script_container('PYTHONPATH=/a b; PYTHONPATH="${PYTHONPATH%:}:/app"; vllm serve m'), "sets PYTHONPATH"),
        (script_container("export PYTHONPATH=$(dirname $(pwd)):$PYTHONPATH; vllm serve m"), None),
        (script_container("export PYTHONPATH=`dirname /a/b`:${PYTHONPATH%:}; vllm serve m"), None),
        (script_container("typeset -x PYTHONPATH=/app; vllm serve m"), "sets PYTHONPATH"),
        (script_container('export PYTHONPATH="$(printenv PYTHONPATH):/app"; vllm serve m'), None),
        (script_container("(case $A in (a) b;; c) d;; esac; unset PYTHONPATH); vllm serve m"), None),
        (script_container('export PYTHONPATH="${PYTHONPATH%:}:/app"; vllm serve m'), None),
        (script_container('if [ "$A" ]; then B="--kv-offloading-size 8"; fi; vllm serve m $B'), "may not share"),
        (script_container("vllm serve m") | {"image": "registry.example/ml/vllm-openai:0.1.3"}, "may be too old"),
        (script_container("pip install -U vllm; vllm serve m") | {"image": "vllm/vllm-openai:v0.30.0"}, "too old"),
    ],
)
def test_a_doubt_is_no_reason_to_refuse(container, warning):
    notes = []
    (manifest,) = connect(workload(container), notes=notes)
    assert "P2PKVConnector" in engine_of(manifest)["command"][2]
    warnings = [note for note in notes if note.startswith("warning")]
    assert [warning in each for each in warnings] == ([True] if warning else [])


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        ("export PYTHONPATH=$(pwd); vllm serve m", "replaces PYTHONPATH"),
        ("(export PYTHONPATH=/app; case $A in a) b;; esac; vllm serve m)", "replaces PYTHONPATH"),
        ("export PYTHONPATH=$(pwd):$EXTRA_PYTHONPATH; vllm serve m", "replaces PYTHONPATH"),
        ("export PYTHONPATH=$(pwd) # set PYTHONPATH\nvllm serve m", "replaces PYTHONPATH"),
        ("declare -x PYTHONPATH=/app; vllm serve m", "replaces PYTHONPATH"),
        ('if [ "$A" ]; then B="--connector kvbm"; fi; python3 -m dynamo.vllm --model m $B', "already has --connector"),
    ],
)
def test_a_script_that_may_break_the_engine_is_refused(script, reason):
    with pytest.raises(InvalidArgument, match=reason):
        connect(workload(script_container(script)))


def test_an_option_in_a_comment_of_a_config_file_is_ignored():
    settings = {"a.yaml": "model: m\n# no-enable-prefix-caching: true\n"}
    config_map = {"kind": "ConfigMap", "metadata": {"name": "engine"}, "data": settings}
    container = script_container("vllm serve --config /c/a.yaml") | {"volumeMounts": [{"name": "c", "mountPath": "/c"}]}
    _, manifest = connect(config_map, workload(container, volumes=[{"name": "c", "configMap": {"name": "engine"}}]))
    assert "P2PKVConnector" in engine_of(manifest)["command"][2]
