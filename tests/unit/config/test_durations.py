"""Settings, options and requests read a duration in the same way."""

import json

import pytest

from p2pkv import config
from p2pkv.cli.app import load
from p2pkv.errors import InvalidArgument, P2PKVError
from p2pkv.scheduler.requests.body import RequestBody
from p2pkv.scheduler.requests.session import requested_retention


def setting(text):
    return config.load(environ={}, overrides=[("router.finish_s", text)]).router.finish_s


def request(text):
    fields = {"cache_control": {"type": "ephemeral", "ttl": text}}
    ttl_s, problem = requested_retention(RequestBody("/v1/messages", "", json.dumps(fields, indent=300).encode()))
    if problem:
        raise InvalidArgument(problem)
    return ttl_s


def option(command, flag):
    def read(text):
        cli, required = load(command), {"record": ["file"], "verify": ["--engines", "a,b"]}.get(command, [])
        [name] = [each.name for each in cli.params if flag in each.opts]
        return cli.make_context(command, [*required, f"{flag}={text}"]).params[name]

    return pytest.param(read, id=command)


OPTIONS = {
    "retain": "--ttl", "record": "--for", "drain": "--within", "warm": "--within", "top": "--interval",
    "verify": "--timeout", "doctor": "--hold", "sim": "--partition",
}  # fmt: skip


@pytest.mark.parametrize("read", [setting, request, *(option(*each) for each in OPTIONS.items())])
def test_same_syntax_everywhere(read):
    for text in 2_160, "2160", "2160s", "2160000ms", "36m", " 36 MIN", "0.6H", "0.025d", "35m60s":
        assert read(text) == 2_160
    for text in " ", "soon", "-1", "-1s", "nan", "inf", "1.2.3s", "1h30", "1mo", "9" * 10_000 + "s":
        with pytest.raises(P2PKVError):
            read(text)


def test_empty_duration_records_until_interrupted():
    assert load("record").make_context("record", ["file", "--for", ""]).params["for_s"] is None
