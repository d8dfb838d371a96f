"""``p2pkv doctor`` warns of a bucket that keeps deleted objects."""

import pytest

from p2pkv.cli.checks.base import Status
from p2pkv.cli.checks.needed import check_shared
from p2pkv.config import Shared
from tests.storage.buckets import STAND_INS, Response

VERSION_HEADERS = {"s3": "x-amz-version-id", "az": "x-ms-version-id", "gs": "x-goog-generation"}


def add_headers(bucket, monkeypatch, method, headers):
    serve = bucket.serve

    def with_headers(request):
        response = serve(request)
        return response._replace(headers=dict(response.headers) | headers) if request.method == method else response

    monkeypatch.setattr(bucket, "serve", with_headers)


@pytest.mark.parametrize("bucket", STAND_INS, indirect=True)
def test_versioning_is_reported(bucket, monkeypatch):
    assert check_shared(Shared(url=bucket.url), ask=True).status is Status.OK
    add_headers(bucket, monkeypatch, "PUT", {VERSION_HEADERS[bucket.scheme]: "7"})
    if bucket.scheme == "gs":  # an object always has a generation, but only versioning keeps it readable
        assert check_shared(Shared(url=bucket.url), ask=True).status is Status.OK
        old_version = Response(200, {"last-modified": "Fri, 01 Jan 2027 00:00:00 GMT", "etag": '"7"'}, b"kept")
        monkeypatch.setattr(bucket, "_get", lambda request: old_version)
    check = check_shared(Shared(url=bucket.url), ask=True)
    assert (check.status, check.value) == (Status.WARN, f"{bucket.url} keeps deleted objects, because versioning is on")


@pytest.mark.parametrize("bucket", ["azure"], indirect=True)
def test_soft_delete_is_reported(bucket, monkeypatch):
    add_headers(bucket, monkeypatch, "DELETE", {"x-ms-delete-type-permanent": "false"})
    assert "because soft delete is on" in check_shared(Shared(url=bucket.url), ask=True).value
