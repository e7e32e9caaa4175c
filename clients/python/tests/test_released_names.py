"""Checks that the client keeps every released public name. Run this file to print the names."""

from __future__ import annotations

import ast
import importlib
import importlib.util
import inspect
import pickle
import re
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest

import kinfold

RELEASES = Path(__file__).parents[3] / "tests/released"
# Special methods that applications use through syntax or built-in functions.
PROTOCOL_METHOD = re.compile(r"__(init|a?enter|a?exit|a?iter|a?next|await|bool|getitem|len)__")


def keyword_arguments(function: Callable[..., Any]) -> Iterator[str]:
    """Yields the names of the parameters, including those in `**options: Unpack[Options]`."""
    for name, parameter in inspect.signature(function).parameters.items():
        if options := re.search(r"Unpack\[(\w+)\]", str(parameter.annotation)):
            namespace = vars(kinfold.options) | inspect.unwrap(function).__globals__
            yield from namespace[options[1]].__annotations__
        elif parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
            yield name


@cache
def members(cls: type) -> set[str]:
    """Returns the methods, fields and instance attributes that a class itself defines."""
    assigned = {
        node.attr
        for node in ast.walk(ast.parse(inspect.getsource(cls)))
        if isinstance(node, ast.Attribute)
        and isinstance(node.ctx, ast.Store)
        and ast.unparse(node.value) == "self"
    }
    return {*vars(cls), *inspect.get_annotations(cls), *assigned}


def names_of(path: str, value: object) -> Iterator[str]:
    """Yields `path`, and the paths of the value's public members and keyword arguments."""
    yield path
    if inspect.isfunction(value) or inspect.ismethod(value):
        arguments = set(keyword_arguments(value)) - {"self"}
        yield from (f"{path}({name}=)" for name in arguments if not name.startswith("_"))
    elif inspect.isclass(value):
        bases = [base for base in value.__mro__ if base.__module__.startswith("kinfold")]
        for name in {name for base in bases for name in members(base)}:
            if not name.startswith("_") or PROTOCOL_METHOD.fullmatch(name):
                yield from names_of(f"{path}.{name}", getattr(value, name, None))


def public_names() -> set[str]:
    """Returns the public names of `kinfold` and `kinfold.testing`."""
    exports = {name: getattr(kinfold, name) for name in kinfold.__all__}
    if importlib.util.find_spec("kinfold.testing"):
        for name, value in vars(importlib.import_module("kinfold.testing")).items():
            if getattr(value, "__module__", None) == "kinfold.testing" and not name.startswith("_"):
                exports[f"testing.{name}"] = value
    return {name for path, value in exports.items() for name in names_of(path, value)}


def test_released_names_still_exist() -> None:
    lists = RELEASES.glob("*/names/python-client.txt")
    released = {name for path in lists for name in path.read_text().splitlines()}
    assert released
    missing = sorted(released - public_names())
    assert not missing, f"restore these released names as aliases: {missing}"


@pytest.mark.parametrize(
    ("released", "current"), [("Refused", "Rejected"), ("OutcomeForgotten", "DeduplicationExpired")]
)
def test_renamed_errors_work_under_their_released_names(released: str, current: str) -> None:
    error = getattr(kinfold, current)(409, "code", "detail")
    with pytest.raises(getattr(kinfold, released)):
        raise error
    assert type(error).__name__ == released
    assert type(pickle.loads(pickle.dumps(error))) is type(error)
    # A pickle from an earlier release refers to the class by its module and released name.
    assert getattr(kinfold.errors, released) is getattr(kinfold, released) is type(error)


def test_renamed_batch_types_work_under_their_released_names() -> None:
    assert kinfold.Ask is kinfold.BatchRequest
    assert kinfold.Answer is kinfold.BatchResult
    assert isinstance(kinfold.Get("table", "key"), kinfold.Ask)


if __name__ == "__main__":
    print(*sorted(public_names()), sep="\n")
