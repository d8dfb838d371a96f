"""Validate objects against the schemas of the latest Kubernetes minor versions.

Usage: ``.venv-helm/bin/python schemas.py VERSION_COUNT < [[name, object], ...]``. Prints the versions and any
validation errors, and exits with 1 if there are errors.
"""

from __future__ import annotations

import json
import sys
from functools import lru_cache
from typing import Any

from kubernetes_validate import utils

CUSTOM_GROUPS = ("monitoring.coreos.com/", "cert-manager.io/", "inference.networking.k8s.io/")
"""API groups of custom resources, for which Kubernetes has no schemas."""


def built_in(each: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the parts of an object for which Kubernetes has schemas."""
    if each["kind"] == "LeaderWorkerSet":
        group = each["spec"]["leaderWorkerTemplate"]
        common = {"apiVersion": "v1", "kind": "PodTemplate", "metadata": each["metadata"]}
        return [common | {"template": group[name]} for name in ("leaderTemplate", "workerTemplate")]
    if each["kind"] == "DynamoGraphDeployment":
        common = {"apiVersion": "v1", "kind": "PodTemplate", "metadata": each["metadata"]}
        return [common | {"template": component["podTemplate"]} for component in each["spec"]["components"]]
    return [] if each["apiVersion"].startswith(CUSTOM_GROUPS) else [each]


def main() -> int:
    """Validate the objects on standard input, and return 1 if any is invalid."""
    utils.schema_contents = lru_cache(utils.schema_contents)  # read once, not for each object
    minors = sorted({int(version.split(".")[1]) for version in utils.all_versions()})[-int(sys.argv[1]) :]
    print("Kubernetes", *(f"1.{minor}" for minor in minors))
    objects = [(name, part) for name, each in json.load(sys.stdin) for part in built_in(each)]
    wrong = 0
    for minor in minors:
        for name, each in objects:
            try:
                utils.validate(each, f"1.{minor}", strict=True)
            except utils.ValidationError as error:
                wrong = 1
                print(f"1.{minor}: {name}: {each['kind']} {'.'.join(map(str, error.path))}: {error.message}")
    return wrong


if __name__ == "__main__":
    sys.exit(main())
