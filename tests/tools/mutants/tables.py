"""Apply a mutant of a table. A table is a value that a module assigns to a name.

A function looks up the name when it runs. So the name gets the new value in its module, and wherever it was imported,
also in tests. When the module was loaded, it made other values from the table: constants, default arguments and
assertions. These are made again."""

from __future__ import annotations

import ast
import importlib
import sys
from collections.abc import Iterator, Sequence
from functools import cache
from types import FunctionType
from typing import Any

from tests.tools.mutants.mutation import Mutant
from tests.tools.mutants.rules import Rules


def apply_mutant(mutant: Mutant) -> None:
    """Replace the table by that of `mutant`. Raise the error that the module would raise if it were loaded with this
    table."""
    module = sys.modules[mutant.module]
    changed: set[str] = set()
    for statement in mutant.source().body:
        if _get_assigned_name(statement) != mutant.function and not _get_used_names(statement) & changed:
            continue

        match statement:
            case ast.Assign() | ast.AnnAssign() | ast.Assert():
                former = dict(vars(module))
                exec(compile(ast.Module([statement], []), str(module.__file__), "exec"), vars(module))
                if name := _get_assigned_name(statement):
                    changed.add(name)
                    _replace_imported_value(name, former[name], vars(module)[name])
            case ast.FunctionDef(name):
                _replace_defaults(vars(module)[name], statement, vars(module))
            case ast.ClassDef(name, body=body):
                for method in body:
                    if isinstance(method, ast.FunctionDef) and _get_used_names(method) & changed:
                        _replace_defaults(vars(vars(module)[name])[method.name], method, vars(module))


def find_readers(mutant: Mutant, rules: Rules) -> Sequence[tuple[str, int, int]]:
    """Return the lines in functions of `rules` that use the table or a value made from it: file, first line, last
    line."""
    return _find_readers(mutant.function, tuple(rules.modules))


@cache
def _find_readers(table: str, modules: tuple[str, ...]) -> Sequence[tuple[str, int, int]]:
    names = {table}
    readers = []
    for module in modules:
        path = str(importlib.import_module(module).__file__)
        with open(path, encoding="utf-8") as file:
            tree = ast.parse(file.read())

        names |= _find_derived_names(tree, names)
        for node in ast.walk(tree):
            if isinstance(node, ast.FunctionDef):
                readers += [(path, first, last) for first, last in _find_reading_lines(node, names)]
    return readers


def _find_derived_names(tree: ast.Module, names: set[str]) -> set[str]:
    """Return the names to which a module assigns a value that is made directly from one of `names`."""
    derived = set()
    for statement in tree.body:
        name = _get_assigned_name(statement)
        if name and _get_used_names(statement) & names:
            derived.add(name)
    return derived


def _find_reading_lines(function: ast.FunctionDef, names: set[str]) -> Iterator[tuple[int, int]]:
    """Yield the first and the last line of each place in a function that uses one of `names`. If a default argument
    uses one, the whole body counts."""
    if _get_used_names(function) & names:
        yield function.body[0].lineno, function.end_lineno or function.lineno

    lines = set()
    for statement in function.body:
        lines |= {node.lineno for node in ast.walk(statement) if isinstance(node, ast.Name) and node.id in names}
    for line in sorted(lines):
        yield line, line


def _get_assigned_name(statement: ast.stmt) -> str | None:
    match statement:
        case ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name), value=ast.expr()):
            return name
    return None


def _get_used_names(node: ast.AST) -> set[str]:
    """Return the names that are looked up when `node` runs. When a function is defined, these are only the names in its
    defaults."""
    if isinstance(node, ast.FunctionDef):
        return _get_used_names(node.args)
    return {inner.id for inner in ast.walk(node) if isinstance(inner, ast.Name) and isinstance(inner.ctx, ast.Load)}


def _replace_imported_value(name: str, former: object, new: object) -> None:
    """Replace the value in each module that has imported it by its name."""
    for module in list(sys.modules.values()):
        if vars(module).get(name) is former:
            setattr(module, name, new)


def _replace_defaults(function: FunctionType, definition: ast.FunctionDef, namespace: dict[str, Any]) -> None:
    defined: dict[str, Any] = {}
    exec(compile(ast.Module([definition], []), "defaults", "exec"), namespace | {"__name__": "defaults"}, defined)
    made = defined[definition.name]
    function.__defaults__ = made.__defaults__
    function.__kwdefaults__ = made.__kwdefaults__
