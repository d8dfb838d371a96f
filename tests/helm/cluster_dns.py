"""A fake cluster DNS server that resolves the fully qualified names of headless Services."""

from __future__ import annotations

import socket
import threading
from collections import Counter

import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset

from p2pkv.bench.harness.netns import inside

DOMAIN = "cluster.local"


def resolver(address: str, namespace: str) -> str:
    """Return the contents of a pod's /etc/resolv.conf."""
    return f"search {namespace}.svc.{DOMAIN} svc.{DOMAIN} {DOMAIN}\nnameserver {address}\noptions ndots:5\n"


class ClusterDns:
    """Context manager that serves DNS on port 53 of a test host. ``queries`` counts the queries by name."""

    def __init__(self, namespace: str, address: str, records: dict[str, list[str]]) -> None:
        with inside(namespace):
            self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind((address, 53))
        self._socket.settimeout(0.2)
        self._stopped = threading.Event()
        self.records = records
        self.queries: Counter[str] = Counter()
        self._thread = threading.Thread(target=self._serve, name="cluster-dns", daemon=True)

    def __enter__(self) -> ClusterDns:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join(5)
        self._socket.close()

    def _serve(self) -> None:
        while not self._stopped.is_set():
            try:
                data, client = self._socket.recvfrom(4096)
            except TimeoutError:
                continue
            self._socket.sendto(self._answer(data), client)

    def _answer(self, data: bytes) -> bytes:
        query = dns.message.from_wire(data)
        question = query.question[0]
        name = question.name.to_text(omit_final_dot=True).lower()
        self.queries[name] += 1
        answer = dns.message.make_response(query)
        answer.flags |= dns.flags.AA
        addresses = self.records.get(name)
        if addresses is None:
            answer.set_rcode(dns.rcode.NXDOMAIN)
        elif question.rdtype == dns.rdatatype.A:
            answer.answer.append(dns.rrset.from_text(question.name, 5, "IN", "A", *addresses))
        return answer.to_wire()
