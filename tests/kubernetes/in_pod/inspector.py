"""Samples the memory cgroups of a node's pods, because a cgroup disappears with its pod. Serves the results as JSON."""

import contextlib
import http.server
import json
import re
from pathlib import Path

V1 = Path("/cgroup/memory").is_dir()
ROOT = Path("/cgroup/memory" if V1 else "/cgroup")
PEAK, EVENTS = ("memory.max_usage_in_bytes", "memory.oom_control") if V1 else ("memory.peak", "memory.events")
PODS = min(ROOT.rglob("*kubepods*"), key=lambda path: len(path.parts))
report = {"peak_bytes": {}, "oom_killed": {}, "shared_bytes": 0, "shared_peak_bytes": 0}


def field(file, name):
    return int(re.search(rf"^{name} (\d+)", file.read_text(), re.MULTILINE)[1])


def sample():
    # The total includes memory that is still charged to deleted pods.
    report["shared_bytes"] = field(PODS / "memory.stat", "total_shmem" if V1 else "shmem")
    report["shared_peak_bytes"] = max(report["shared_peak_bytes"], report["shared_bytes"])
    with contextlib.suppress(OSError):  # a cgroup was removed
        for group in (*PODS.glob("*pod*"), *PODS.glob("*burstable*/*pod*")):
            if found := re.search(r"pod([0-9a-f-]{36})", group.name.replace("_", "-")):
                report["peak_bytes"][found[1]] = int((group / PEAK).read_text())
                if any(field(file, "oom_kill") for file in group.glob(f"*/{EVENTS}")):
                    report["oom_killed"][found[1]] = True


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/reset":
            report.update(peak_bytes={}, oom_killed={}, shared_peak_bytes=0)
        sample()
        self.send_response_only(200)
        self.end_headers()
        self.wfile.write(json.dumps(report).encode())


server = http.server.HTTPServer(("", 8000), Handler)
server.service_actions = sample
server.serve_forever(poll_interval=0.2)
