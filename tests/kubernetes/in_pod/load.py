"""Sends completions to the URL in the first argument, one after another, and serves the results as JSON."""

import http.server
import itertools
import json
import sys
import threading
import time
import urllib.request

PROMPTS = 4
report = {"completed": 0, "slowest_s": 0, "errors": []}


def send():
    first_outputs = {}
    for prompt in itertools.cycle(range(PROMPTS)):
        body = {"model": "demo", "prompt": [10 + prompt] * 16, "max_tokens": 2, "temperature": 0}
        request = urllib.request.Request(sys.argv[1], json.dumps(body).encode(), {"Content-Type": "application/json"})
        started = time.monotonic()
        try:
            # A request to a terminating vLLM hangs until the kubelet kills it, 30 s later.
            with urllib.request.urlopen(request, timeout=25) as response:
                text = json.load(response)["choices"][0]["text"]
            assert first_outputs.setdefault(prompt, text) == text, "the output changed"
            report["completed"] += 1
            report["slowest_s"] = max(report["slowest_s"], time.monotonic() - started)
        except Exception as error:
            report["errors"] = [*report["errors"][:9], repr(error)]
        time.sleep(0.5)


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response_only(200)
        self.end_headers()
        self.wfile.write(json.dumps(report).encode())


threading.Thread(target=send, daemon=True).start()
http.server.HTTPServer(("", 8000), Handler).serve_forever()
