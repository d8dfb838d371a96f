"""A real Prometheus that scrapes agents every second, and evaluates the chart's rules as often."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.cluster.agents import eventually

FILES = Path(__file__).parents[2] / "helm/p2pkv/files"
RULES = FILES / "alerts.yaml"
EVERY = "1s"
_PORT = re.compile(r"address=127\.0\.0\.1:([1-9]\d*)")


def program(name: str) -> str:
    """Return the path of a program, or skip the test if it is missing."""
    path = shutil.which(name)
    if path is None:
        pytest.skip(f"NOT TESTED: no {name} here (apt-get install prometheus)")
    return path


def promtool(*arguments: str | Path) -> None:
    """Run promtool, and fail the test with its output if it reports an error."""
    done = subprocess.run([program("promtool"), *arguments], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stdout + done.stderr


def alerts() -> list[dict[str, Any]]:
    """Return the chart's alerting rules."""
    return [rule for group in yaml.safe_load(RULES.read_text())["groups"] for rule in group["rules"]]


class Prometheus:
    """A context manager that runs Prometheus, with its data and configuration in ``directory``."""

    def __init__(self, directory: Path, ports: Iterable[int]) -> None:
        rules = yaml.safe_load(RULES.read_text())
        for group in rules["groups"]:
            for rule in group["rules"]:
                rule.pop("for", None)  # fire at once, so that tests need not wait
        (directory / "rules.yaml").write_text(yaml.safe_dump(rules))
        targets = [f"127.0.0.1:{port}" for port in ports]
        configuration = {
            "global": {"scrape_interval": EVERY, "scrape_timeout": EVERY, "evaluation_interval": EVERY},
            "rule_files": ["rules.yaml"],
            "scrape_configs": [{"job_name": "cell", "static_configs": [{"targets": targets}]}],
        }
        (directory / "prometheus.yaml").write_text(yaml.safe_dump(configuration))
        self._log = directory / "log"
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                [program("prometheus"), f"--config.file={directory}/prometheus.yaml",
                 f"--storage.tsdb.path={directory}/data", "--web.listen-address=127.0.0.1:0"],
                stdin=subprocess.DEVNULL, stdout=log, stderr=log,
            )  # fmt: skip
        self._port = ""

    def __enter__(self) -> Prometheus:
        def port() -> str:
            assert self._process.poll() is None, self._log.read_text()[-3_000:]
            found = _PORT.search(self._log.read_text())
            return found[1] if found else ""

        try:
            self._port = eventually(port, 30, why="Prometheus listens")
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()  # its data is disposable
        self._process.wait(20)

    def ask(self, path: str, **parameters: str) -> Any:
        """Call the Prometheus API, and return the response's ``data``."""
        url = f"http://127.0.0.1:{self._port}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        try:
            with urllib.request.urlopen(url, timeout=10) as answer:
                return json.load(answer)["data"]
        except urllib.error.HTTPError as error:
            with error:
                if error.code == 503:  # it is starting
                    return {}
                raise AssertionError(f"{parameters}: {error.read().decode()}") from error

    def query(self, expression: str) -> list[dict[str, Any]]:
        """Evaluate an instant query."""
        found: list[dict[str, Any]] = self.ask("query", query=expression).get("result", [])
        return found

    def firing(self) -> set[tuple[str, str]]:
        """Return (alert, instance) for each firing alert."""
        return {
            (alert["labels"]["alertname"], alert["labels"].get("instance", ""))
            for alert in self.ask("alerts").get("alerts", [])
            if alert["state"] == "firing"
        }
