"""Tests that a policy file loads in all common formats and encodings, or fails with the cause."""

from __future__ import annotations

import json
import textwrap
from pathlib import Path

import pytest
import yaml

from p2pkv.errors import ConfigError
from p2pkv.scheduler.policy.config_file import BYTES_MAX, read_policy
from p2pkv.scheduler.policy.pipeline import RoutingPolicy

POLICY = """\
apiVersion: llm-d.ai/v1
kind: EndpointPickerConfig
plugins:
  - type: queue-scorer
  - type: prefix-cache-scorer
schedulingProfiles:
  - name: default
    plugins:
      - pluginRef: queue-scorer
      - pluginRef: prefix-cache-scorer
        weight: 3
"""
EMBEDDED = "|\n" + textwrap.indent(POLICY, " " * 8)
LOADED = {
    "byte-order mark": POLICY.encode("utf-8-sig"),
    "UTF-16": POLICY.encode("utf-16"),
    "UTF-16 without a mark": POLICY.encode("utf-16-le"),
    "CRLF": POLICY.replace("\n", "\r\n").encode(),
    "no-break spaces": POLICY.replace(" ", "\u00a0").encode(),
    "zero-width space": POLICY.replace("queue-scorer", "queue-scorer\u200b", 1).encode(),
    "tabs between tokens": POLICY.replace(": ", ":\t").replace("\n", "\t\n").encode(),
    "JSON with tabs": json.dumps(yaml.safe_load(POLICY), indent="\t").encode(),
    "quoted weight": POLICY.replace("3", '"3"').encode(),
    "ConfigMap": f"kind: Service\n---\nkind: ConfigMap\ndata:\n  epp.yaml: {EMBEDDED}---\n".encode(),
    "llm-d values": f"router:\n  epp:\n    pluginsCustomConfig:\n      a.yaml: {EMBEDDED}".encode(),
    "chart values": f"router:\n  policy:\n{textwrap.indent(POLICY, '    ')}".encode(),
}
MERGES = "a0: &a0 {x: 1}\n" + "".join(f"a{i + 1}: &a{i + 1} {{<<: [*a{i}, *a{i}, *a{i}]}}\n" for i in range(40))
REFUSED = {
    "line 11 is indented with a tab": POLICY.replace("        weight", "\tweight").encode(),
    "line 12 is not valid UTF-8": f"{POLICY}# für alle\n".encode("latin-1"),
    "larger than 1 MiB": POLICY.encode() + b"#" * BYTES_MAX,
    "once its aliases are expanded": (POLICY + MERGES).encode(),
    "YAML nodes": f"{POLICY}metadata: &self [*self]\n".encode(),
    "nested too deeply": b"[" * 700,
    "the file is empty": b"# to do\n",
    "2 routing policies .at /data/a, /data/b": f"data:\n  a: {EMBEDDED}  b: {EMBEDDED}        # other\n".encode(),
    "weight": POLICY.replace("3", ".inf").encode(),
    "month must be": f"{POLICY}metadata: 2026-13-01\n".encode(),
    "Did you mean queue-scorer": POLICY.replace("queue-scorer", "queue\u2013scorer").encode(),
}


@pytest.mark.parametrize("form", LOADED)
def test_a_policy_loads_in_this_form(tmp_path: Path, form: str) -> None:
    (tmp_path / "plain").write_text(POLICY)
    (tmp_path / "other").write_bytes(LOADED[form])
    assert read_policy(str(tmp_path / "other")) == read_policy(str(tmp_path / "plain"))


@pytest.mark.parametrize("cause", REFUSED)
def test_error_names_the_cause(tmp_path: Path, cause: str) -> None:
    (tmp_path / "policy").write_bytes(REFUSED[cause])
    with pytest.raises(ConfigError, match=cause):
        RoutingPolicy.load(str(tmp_path / "policy"))


def test_invisible_characters_and_repeated_keys_are_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "policy").write_text(POLICY + "        weight:\u00a05\n", encoding="utf-8")
    assert [weight for _, weight in RoutingPolicy.load(str(tmp_path / "policy")).scorers] == [1, 5]
    assert "line 12 contains U+00A0 (no-break space)" in caplog.text
    assert "line 12 repeats the key 'weight'" in caplog.text
