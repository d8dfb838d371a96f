"""Print the public interface of the importable p2pkv, one item per line. Must run under 1.5.0 and later."""

import enum
import importlib
import inspect
import re
import typing

import click
import msgspec

import p2pkv.client
import p2pkv.config
import p2pkv.errors
from p2pkv.cli.app import command

EXTENSIONS = ("p2pkv.scheduler.plugins", "p2pkv.store.eviction.policy", "p2pkv.testing")
CONSTRUCTED = ("AgentClient", "Layout", "Policy", "Cell")
"""The classes whose constructors users call."""


def requires(subject, names):
    return " ".join([f"{subject} requires", *sorted(names)])


def commands(found, path):
    context = click.Context(found)
    needed = [
        each.opts[0] if each.param_type_name == "option" else "ARGUMENT" for each in found.params if each.required
    ]
    yield requires(f"command {path}", needed)
    for parameter in found.params:
        if parameter.param_type_name == "option":
            yield from (f"flag {path} {name}" for name in (*parameter.opts, *parameter.secondary_opts))
            if "|" in (choices := parameter.display_type(context)):
                yield from (
                    f"flag {path} {parameter.opts[0]}={each}" for each in re.findall(r"([\w-]+)[|>\]]", choices)
                )
        else:
            yield f"command {path} ARGUMENT"
    if hasattr(found, "list_commands"):
        for name in found.list_commands(context):
            yield from commands(found.get_command(context, name), f"{path} {name}")


def settings(section, prefix=""):
    for field in msgspec.structs.fields(section):
        if inspect.isclass(field.type) and issubclass(field.type, msgspec.Struct):
            yield from settings(field.type, f"{field.name}.")
            continue
        yield f"setting {prefix}{field.name}"
        if typing.get_origin(field.type) is typing.Literal:
            yield from (f"setting {prefix}{field.name}={choice}" for choice in typing.get_args(field.type))
        for kind in getattr(field.type, "__metadata__", ()):
            for schema in getattr(kind, "schema", {}).get("anyOf", ()):  # some names, or a value of another form
                yield from (f"setting {prefix}{field.name}={choice}" for choice in schema.get("enum", ()))


def signature(subject, function):
    parameters = [each for each in inspect.signature(function).parameters.values() if each.name not in ("self", "cls")]
    named = [each for each in parameters if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)]
    if named or not parameters:  # otherwise the signature does not show what is required
        yield requires(f"{subject}()", [each.name for each in named if each.default is each.empty])
    for at, each in enumerate(named):
        yield f"{subject}({each.name}=)"
        if each.kind is each.POSITIONAL_OR_KEYWORD:
            yield f"{subject}({each.name} at {at})"


def exported(subject, value):
    yield subject
    if inspect.isfunction(value) or getattr(value, "__name__", "") in CONSTRUCTED:
        yield from signature(subject, value)
    if isinstance(value, dict):  # a registry
        yield from (f"{subject}[{key}]" for key in value if type(key) is str)
    elif isinstance(value, enum.EnumMeta):
        yield from (f"{subject}.{name}={member.value}" for name, member in value.__members__.items())
    elif inspect.isclass(value):
        yield from members(subject, value)


def members(subject, kind):
    bases = [base for base in kind.__mro__ if base.__module__.startswith("p2pkv")]  # the others vary with Python
    names = {name for base in bases for name in (*vars(base), *inspect.get_annotations(base)) if name[0] != "_"}
    for name in names:
        yield f"{subject}.{name}"
        if inspect.isfunction(method := getattr(kind, name, None)):
            yield from signature(f"{subject}.{name}", method)
    if inspect.isfunction(kind.__init__) and kind.__init__.__code__.co_filename.startswith(p2pkv.__path__[0]):
        yield from (f"{subject}.{name}" for name in re.findall(r"self\.([a-z]\w*)", inspect.getsource(kind.__init__)))
    yield from (f"{subject}.{name} at {at}" for at, name in enumerate(getattr(kind, "_fields", ())))
    if inspect.isabstract(kind) or typing.Protocol in kind.__bases__:
        yield requires(subject, kind.__abstractmethods__ or names)


def items():
    yield from commands(command(), "p2pkv")
    yield from settings(p2pkv.config.Config)
    yield from (f"setting {name}" for name in getattr(p2pkv.config, "WITHOUT_EFFECT", ()))
    for name in p2pkv.client.__all__:
        yield from exported(f"client {name}", getattr(p2pkv.client, name))
    for name, kind in vars(p2pkv.errors).items():
        if inspect.isclass(kind) and issubclass(kind, Exception):
            yield from (f"error {name} is {base.__name__}" for base in kind.__mro__[1:-2])
    for module in map(importlib.import_module, EXTENSIONS):
        defined = [name for name, value in vars(module).items() if getattr(value, "__module__", "") == module.__name__]
        for name in getattr(module, "__all__", defined):
            yield from exported(f"extension {module.__name__}:{name}", getattr(module, name))


if __name__ == "__main__":
    print("\n".join(items()))
