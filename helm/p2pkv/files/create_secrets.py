"""Create the cell's Secrets in this pod's namespace, unless they exist.

The chart runs this if it was rendered without cluster access. It uses only the standard library.
"""

from __future__ import annotations

import argparse
import base64
import http.client
import json
import os
import secrets
import ssl
from http import HTTPStatus
from pathlib import Path

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
KEY_BYTES = 32
TIMEOUT_S = 30


def create(name: str, entries: dict[str, str], metadata: dict[str, object], account: Path) -> None:
    """Create a Secret, or leave an existing one unchanged. Exit if the API server refuses."""
    context = ssl.create_default_context(cafile=account / "ca.crt")
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # the certificates of older clusters lack key identifiers
    host = os.environ["KUBERNETES_SERVICE_HOST"]
    port = int(os.environ["KUBERNETES_SERVICE_PORT"])
    namespace = (account / "namespace").read_text().strip()
    token = (account / "token").read_text().strip()
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": metadata | {"name": name}, "stringData": entries}
    connection = http.client.HTTPSConnection(host, port, timeout=TIMEOUT_S, context=context)
    failure = f"cannot create the Secret {name}"
    hint = "Create the Secrets yourself, and set keys.secret and tokens.secret."
    try:
        connection.request("POST", f"/api/v1/namespaces/{namespace}/secrets", json.dumps(secret), headers)
        with connection.getresponse() as response:
            status = response.status
    except (OSError, http.client.HTTPException) as error:
        raise SystemExit(f"{failure}: {error}. {hint}") from error
    finally:
        connection.close()
    if status == HTTPStatus.CONFLICT:
        print(f"The Secret {name} exists, and is unchanged.")
    elif status == HTTPStatus.CREATED:
        print(f"Created the Secret {name}.")
    else:
        raise SystemExit(f"{failure}: the API server returned HTTP {status}. {hint}")


def main(arguments: list[str] | None = None, account: Path = ACCOUNT) -> None:
    """Create the Secrets that the arguments name."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--metadata", type=json.loads, required=True, help="the Secrets' labels and annotations")
    parser.add_argument("--keys", help="name of the Secret with the cell key")
    parser.add_argument("--tokens", help="name of the Secret with the tokens")
    parser.add_argument("--holder", action="append", default=[], help="a token's role and name")
    options = parser.parse_args(arguments)
    if options.keys:
        key = base64.b64encode(secrets.token_bytes(KEY_BYTES)).decode()
        create(options.keys, {"keys": key}, options.metadata, account)
    if options.tokens:
        tokens = "".join(f"{holder} {secrets.token_hex(KEY_BYTES)}\n" for holder in options.holder)
        create(options.tokens, {"tokens": tokens}, options.metadata, account)


if __name__ == "__main__":
    main()
