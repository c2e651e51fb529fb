"""A signature doesn't show what a function raises, so its docstring has to."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parent.parent.parent

Function = ast.FunctionDef | ast.AsyncFunctionDef


def list_public_functions(scope: ast.Module | ast.ClassDef) -> Iterator[tuple[Function, str]]:
    """Yield each with its docstring, which for a constructor includes that of its class. Click's commands are left
    out, because their docstrings are help texts."""
    for node in scope.body:
        if not isinstance(node, Function | ast.ClassDef) or re.match("_[^_]", node.name):
            continue
        if isinstance(node, ast.ClassDef):
            yield from list_public_functions(node)
        elif not any(re.search(r"\.(command|group)\b", ast.unparse(one)) for one in node.decorator_list):
            documented = (node, scope) if node.name in ("__init__", "__post_init__") else (node,)
            yield node, " ".join(ast.get_docstring(one) or "" for one in documented)


def raises(node: ast.AST) -> bool:
    """Return whether the code itself raises. A bare `raise`, an assertion and a nested function don't count."""
    if isinstance(node, ast.Raise):
        return node.exc is not None and not ast.unparse(node.exc).startswith("AssertionError")
    return any(raises(child) for child in ast.iter_child_nodes(node) if not isinstance(child, Function | ast.expr))


def test_every_public_function_that_raises_says_so() -> None:
    silent = [
        f"{path.relative_to(ROOT)}:{function.lineno} {function.name}"
        for path in sorted((ROOT / "wesher").rglob("*.py"))
        for function, docstring in list_public_functions(ast.parse(path.read_text()))
        if raises(function) and not re.search(r"\b[Rr]ais(e|ing)", docstring)
    ]
    assert not silent, "\n".join(silent)
