"""Presents KServe's custom resources as ordinary pod specs.

KServe's controller completes each pod spec from presets, the configs in ``baseRefs``, or a runtime. It merges
containers and variables by name, and replaces ``command`` and ``args``. A change must see what the pod inherits, and
must not displace it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import deepcopy
from typing import Final

from p2pkv.cli.manifests import images
from p2pkv.cli.manifests.command_lines import ADDITIONAL_ARGS, Excluded
from p2pkv.cli.manifests.config_maps import ConfigMaps, imported_error
from p2pkv.cli.manifests.documents import Object, entries, find, section
from p2pkv.errors import InvalidArgument

SERVICE: Final = "LLMInferenceService"
CONFIG: Final = "LLMInferenceServiceConfig"
PREDICTOR_SERVICE: Final = "InferenceService"
KINDS: Final = (SERVICE, CONFIG, PREDICTOR_SERVICE)
MAIN: Final = "main"
PRESET_COMMAND: Final = ("bash", "-c", f'eval "vllm serve --shutdown-timeout 40 ${ADDITIONAL_ARGS} $@"', "--")
"""What matters here of the presets' scripts. They derive the timeout from the pod's grace period."""
RUNTIME_CONTAINER: Final[Object] = {"name": "kserve-container", "command": ["vllm", "serve"]}
"""What matters here of the runtime for the model format vLLM, which appends the model's ``args``."""

_INHERITED_FIELDS: Final = ("image", "command", "args", "envFrom", "resources")
_VLLM_RUNTIME: Final = "kserve-vllmserver"


@contextmanager
def pods(resource: Object, manifest: list[Object], warn: Callable[[str], None]) -> Iterator[list[Object]]:
    """Yield the resource's pod specs as the controller completes them, and keep the changes made to them.

    Raises:
        InvalidArgument: the resource's engines cannot be connected.
    """
    if resource["kind"] == PREDICTOR_SERVICE:
        with _predictor_pods(resource, warn) as completed:
            yield completed
        return
    is_used = any(resource is config for each in manifest for config in _configs(each, manifest).values())
    bases = [] if is_used else _base_specs(resource, manifest)
    places = [] if is_used else list(_places(resource, bases))
    inherited = [_merged([_pod_at(base, place) for base in bases]) for place in places]
    own = [_pod_at(resource["spec"], place) for place in places]
    config_maps = ConfigMaps(manifest, resource)
    completed = [_complete(base, pod, config_maps, warn) for base, pod in zip(inherited, own, strict=True)]
    originals = deepcopy(completed)
    yield completed
    for at, place in enumerate(places):
        if completed[at] == originals[at]:
            continue
        *role, key = place
        parent = section(resource["spec"], role[0]) if role else resource["spec"]
        parent[key] = _without_inherited(completed[at], originals[at], own[at])
        if resource["kind"] == CONFIG:
            warn(f"this does not connect a service that sets its own connector or {ADDITIONAL_ARGS}; connect it too")
        elif not (find(originals[at], "containers", MAIN) or {}).get("image"):
            warn(f"KServe's preset chooses the image, whose vLLM may be too old. {images.USE_NEWER_VLLM}")


def _configs(resource: Object, manifest: list[Object]) -> dict[str, Object | None]:
    """Return the configs in a service's ``baseRefs``, in order, with None for those that the manifest lacks."""
    if resource["kind"] != SERVICE:
        return {}
    namespace = resource["metadata"].get("namespace")
    configs = [each for each in manifest if each["kind"] == CONFIG]
    configs.sort(key=lambda config: config["metadata"].get("namespace") == namespace)  # its own namespace comes first
    by_name = {config["metadata"].get("name"): config for config in configs}
    return {each["name"]: by_name.get(each["name"]) for each in resource["spec"].get("baseRefs") or []}


def _base_specs(resource: Object, manifest: list[Object]) -> list[Object]:
    specs = []
    for name, config in _configs(resource, manifest).items():
        if config is None:
            raise InvalidArgument(
                f"it inherits options from the {CONFIG} {name}, which the manifest lacks",
                hint="Add that object to the manifest. It will not be changed.",
            )
        specs.append(config["spec"])
    return specs


def _places(resource: Object, bases: list[Object]) -> Iterator[tuple[str, ...]]:
    """Yield the paths of the pod specs. A service gets a ``template`` for each role from a preset."""
    specs = [*bases, resource["spec"]]
    prefills = [spec["prefill"] for spec in specs if spec.get("prefill") is not None]
    for role, parts in (((), specs), (("prefill",), prefills)):
        if any(part.get("kvCacheOffloading") for part in parts):
            raise InvalidArgument("it has kvCacheOffloading", hint="Remove that, because p2pkv replaces that cache.")
        for key in ("template", "worker"):
            has_preset = key == "template" and bool(parts) and resource["kind"] == SERVICE
            if has_preset or any(part.get(key) is not None for part in parts):
                yield (*role, key)


def _pod_at(spec: Object, place: tuple[str, ...]) -> Object:
    for key in place:
        spec = spec.get(key) or {}
    return spec


def _merged(layers: list[Object]) -> Object:
    """Return a pod spec with those fields of several that a change depends on. Later ones take precedence."""
    main: Object = {"name": MAIN}
    variables: dict[str, Object] = {}
    groups: list[int] = []
    for pod in layers:
        container = find(pod, "containers", MAIN) or {}
        main |= {field: container[field] for field in _INHERITED_FIELDS if container.get(field)}
        variables |= {variable["name"]: variable for variable in container.get("env") or []}
        groups = (pod.get("securityContext") or {}).get("supplementalGroups") or groups
    main["env"] = list(variables.values())
    return deepcopy({"containers": [main], "securityContext": {"supplementalGroups": groups}})


def _complete(inherited: Object, own: Object, config_maps: ConfigMaps, warn: Callable[[str], None]) -> Object:
    merged = _merged([inherited, own])
    pod = deepcopy(own)
    section(pod, "securityContext").update(merged["securityContext"])
    main = find(pod, "containers", MAIN)
    if main is None:
        main = {}
        entries(pod, "containers").insert(0, main)
    main |= merged["containers"][0]
    if main.get("command"):
        return pod
    main["command"] = list(PRESET_COMMAND)
    variable = find(main, "env", ADDITIONAL_ARGS)
    if variable is None:
        _require_not_imported(main, config_maps, warn)
        main["env"].append({"name": ADDITIONAL_ARGS, "value": ""})
    elif variable.get("valueFrom"):
        raise InvalidArgument(f"its {ADDITIONAL_ARGS} uses valueFrom", hint="Give it a literal value.")
    else:
        variable["value"] = variable.get("value") or ""
    return pod


def _require_not_imported(main: Object, config_maps: ConfigMaps, warn: Callable[[str], None]) -> None:
    """Check that a new entry in ``env`` replaces no options from ``envFrom``."""
    if config_maps.imported_value(main, ADDITIONAL_ARGS):
        raise imported_error(ADDITIONAL_ARGS)
    missing = config_maps.missing(main)
    if missing:
        raise InvalidArgument(
            f"its {ADDITIONAL_ARGS} may come from the ConfigMap {missing[0]}, which the manifest lacks",
            hint="Add that object to the manifest, or set the variable under env.",
        )
    if any(source.get("secretRef") for source in main.get("envFrom") or []):
        warn(f"the added {ADDITIONAL_ARGS} overrides any that a Secret in envFrom sets")


def _without_inherited(changed: Object, completed: Object, own: Object) -> Object:
    """Return a changed pod spec without what the controller will add again."""
    main, before, own_main = (find(pod, "containers", MAIN) or {} for pod in (changed, completed, own))
    for field in _INHERITED_FIELDS:
        if not own_main.get(field) and main.get(field) == before.get(field):
            main.pop(field, None)
    kept = [each for each in main["env"] if each not in before["env"] or find(own_main, "env", each["name"])]
    # Kubernetes expands $(NAME) only after that variable, and the merge keeps only the order of the service's own.
    main["env"] = [each for each in main["env"] if each in kept or f"$({each['name']})" in str(kept)]
    return changed


@contextmanager
def _predictor_pods(resource: Object, warn: Callable[[str], None]) -> Iterator[list[Object]]:
    """Yield a predictor as a pod spec. Its ``model`` has the fields of the runtime's container."""
    predictor = resource["spec"]["predictor"]
    model = predictor.get("model") or {}
    model_format = (model.get("modelFormat") or {}).get("name", "").lower()
    if model_format == "huggingface" or "huggingface" in predictor:
        raise Excluded(
            "p2pkv does not support KServe's Hugging Face server, which embeds its own vLLM",
            hint=f"Use the model format vLLM, or an {SERVICE}.",
        )
    pod = deepcopy(predictor)
    containers = entries(pod, "containers")
    if model_format == "vllm":
        containers.insert(0, deepcopy(RUNTIME_CONTAINER) | pod.pop("model"))
    original = deepcopy(pod)
    yield [pod]
    if pod == original:
        return
    mode = (resource["metadata"].get("annotations") or {}).get("serving.kserve.io/deploymentMode")
    if mode not in ("Standard", "RawDeployment"):
        warn(
            "Knative rejects hostPath volumes by default; set the annotation serving.kserve.io/deploymentMode: Standard"
        )
    if model_format == "vllm":
        main = containers.pop(0)
        pod["model"] = {key: value for key, value in main.items() if key in model or key not in RUNTIME_CONTAINER}
        if model.get("runtime") not in (None, _VLLM_RUNTIME):
            warn(f"the options and variables of the runtime {model['runtime']} were not checked")
    if not containers:
        del pod["containers"]
    predictor.update(pod)
