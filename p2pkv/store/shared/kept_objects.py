"""Tests whether an object store keeps the objects that are deleted from it."""

from __future__ import annotations

import contextlib
import urllib.request
from datetime import timedelta
from typing import TYPE_CHECKING, Final

import obstore
from obstore.exceptions import BaseError
from obstore.store import AzureStore, GCSStore

if TYPE_CHECKING:
    from obstore.store import ObjectStore

TIMEOUT_S: Final = 10.0


def probe_deletion(store: ObjectStore, name: str) -> str:
    """Write and delete an object. Return the feature that keeps it, or "" if none shows. Blocking.

    Google Cloud Storage's soft delete does not show in any request for an object.
    """
    version = store.put(name, b"p2pkv doctor")["version"]
    is_soft_deleted = isinstance(store, AzureStore) and _is_soft_deleted(store, name)
    with contextlib.suppress(FileNotFoundError):
        store.delete(name)
    if version in (None, "", "null"):
        return "soft delete" if is_soft_deleted else ""
    if isinstance(store, GCSStore):  # whose objects have a generation even without versioning
        try:
            store.get(name, options={"version": version}).bytes()
        except (BaseError, OSError):
            return ""
    return "versioning"


def _is_soft_deleted(store: AzureStore, name: str) -> bool:
    """Delete a blob with a request of its own, because the library does not return the response's headers."""
    with contextlib.suppress(BaseError, OSError):
        url = obstore.sign(store, "DELETE", name, timedelta(minutes=5))
        with urllib.request.urlopen(urllib.request.Request(url, method="DELETE"), timeout=TIMEOUT_S) as response:
            return bool(response.headers.get("x-ms-delete-type-permanent") == "false")
    return False
