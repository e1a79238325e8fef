"""Prints what the Python client exports, one fact a line. No line of the last release may disappear."""

import inspect
from collections.abc import Iterator

import holdfast
import holdfast.aio

SPECIAL = {"__init__", "__enter__", "__exit__", "__aenter__", "__aexit__"}


def parameters(name: str, function: object) -> Iterator[str]:
    for position, parameter in enumerate(inspect.signature(function).parameters.values()):
        if parameter.name == "self":
            continue
        is_positional = parameter.kind is parameter.POSITIONAL_OR_KEYWORD
        yield f"{name}({parameter.name})" + (f" is argument {position}" if is_positional else "")
        if parameter.default is not parameter.empty:
            yield f"{name}({parameter.name}) is optional"


def facts(name: str, exported: type) -> Iterator[str]:
    yield name
    for base in exported.__mro__:
        if base is not exported and issubclass(base, Exception):
            yield f"{name} is a {base.__name__}"
        if not base.__module__.startswith("holdfast"):
            continue
        for member in [*vars(base), *inspect.get_annotations(base)]:
            function = getattr(exported, member, None)
            if not member.startswith("_") or member in SPECIAL:
                yield f"{name}.{member}"
                if inspect.isfunction(function):
                    yield from parameters(f"{name}.{member}", function)


classes = {name: getattr(holdfast, name) for name in holdfast.__all__ if name != "aio"}
classes |= {f"aio.{name}": getattr(holdfast.aio, name) for name in ("Client", "Lease")}
print(*sorted({fact for name, exported in classes.items() for fact in facts(name, exported)}), sep="\n")
