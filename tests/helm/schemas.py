"""Checks objects against the schemas of Kubernetes' latest minor versions.

Runs in the environment that has them: ``.venv-helm/bin/python schemas.py HOW_MANY < [[name, object], ...]``. Prints the
versions, then what is wrong; the exit code says whether anything is.
"""

from __future__ import annotations

import json
import sys
from functools import lru_cache

from kubernetes_validate import utils

OTHERS = ("monitoring.coreos.com/", "cert-manager.io/", "inference.networking.k8s.io/")
"""Their schemas are not Kubernetes'."""


def main() -> int:
    """Check all."""
    utils.schema_contents = lru_cache(utils.schema_contents)  # read once, not for each object
    minors = sorted({int(version.split(".")[1]) for version in utils.all_versions()})[-int(sys.argv[1]) :]
    print("Kubernetes", *(f"1.{minor}" for minor in minors))
    objects = [(name, each) for name, each in json.load(sys.stdin) if not each["apiVersion"].startswith(OTHERS)]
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
