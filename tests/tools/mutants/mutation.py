"""Make mutants: functions and tables with one small change. Each change replaces one node of the syntax tree.

    comparisons     other operators that a programmer could write by mistake: <= for <, and the negation
    tuples          without one element, if two tuples are compared, or if a value is searched in a tuple
    and, or, not    `or` for `and`; without one operand; without `not`; a negation of a simple condition
    min, max        the other one, and the same for `any` and `all`
    numbers         one more, one less; true for false
    arithmetic      - for +, / for *, | for &; without a modulus or a minus sign
    texts           without .lower(); the whole text for a slice
    enumerations    each other member, if the rules are written in this enumeration
    statements      without a call, a deletion or a raise; without an assignment to an attribute or an element; without
                    the return of a member of such an enumeration
    tables          all changes above, in the values that a module assigns to names; without one element; without one
                    member of an enumeration that a row allows, or with one more; prefix lengths one more and one less;
                    a regular expression without one of its lookarounds

The mutants come in the order of the source.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import EnumMeta
from types import CodeType
from typing import Final

COMPARISONS: Final[dict[type[ast.cmpop], tuple[type[ast.cmpop], ...]]] = {
    ast.Lt: (ast.LtE, ast.GtE),
    ast.LtE: (ast.Lt, ast.Gt),
    ast.Gt: (ast.GtE, ast.LtE),
    ast.GtE: (ast.Gt, ast.Lt),
    ast.Eq: (ast.NotEq,),
    ast.NotEq: (ast.Eq,),
    ast.Is: (ast.IsNot,),
    ast.IsNot: (ast.Is,),
    ast.In: (ast.NotIn,),
    ast.NotIn: (ast.In,),
}
ARITHMETIC: Final[dict[type[ast.operator], type[ast.operator]]] = {
    ast.Add: ast.Sub,
    ast.Sub: ast.Add,
    ast.Mult: ast.Div,
    ast.Div: ast.Mult,
    ast.BitAnd: ast.BitOr,
    ast.BitOr: ast.BitAnd,
}
CALLS: Final = {"min": "max", "max": "min", "any": "all", "all": "any"}


@dataclass(frozen=True, slots=True, eq=False)
class Mutant:
    """A function or a table with one small change. `function` is its name, with the class of a method. `lines` are the
    first and the last line that change."""

    module: str
    function: str
    lines: tuple[int, int]
    before: str
    after: str
    _tree: ast.Module = field(repr=False, kw_only=True)
    _place: _Place = field(repr=False, kw_only=True)
    _new: ast.AST = field(repr=False, kw_only=True)

    @property
    def name(self) -> str:
        """The place and the change."""
        return f"{self.module.rpartition('.')[2]}.{self.function}: {self.before} -> {self.after}"

    def code(self, filename: str) -> CodeType:
        """Return the code of the changed function."""
        old = self._place.swap(self._new)
        try:
            return codes(compile(self._tree, filename, "exec", dont_inherit=True))[self.function]
        finally:
            self._place.swap(old)

    @property
    def is_of_a_table(self) -> bool:
        """Whether a table is changed, and not a function."""
        return self.function in dict(_tables(self._tree))

    def source(self) -> ast.Module:
        """Return the whole module with the change."""
        old = self._place.swap(self._new)
        try:
            return ast.parse(ast.unparse(self._tree))
        finally:
            self._place.swap(old)


@dataclass(frozen=True, slots=True)
class _Place:
    """The place of a node: a field of its parent, and the index if the field is a list."""

    parent: ast.AST
    name: str
    index: int | None

    def swap(self, new: ast.AST) -> ast.AST:
        """Put another node into this place, and return the old one."""
        old: ast.AST
        if self.index is None:
            old = getattr(self.parent, self.name)
            setattr(self.parent, self.name, new)
        else:
            siblings: list[ast.AST] = getattr(self.parent, self.name)
            old, siblings[self.index] = siblings[self.index], new
        return old

    @property
    def is_condition(self) -> bool:
        """Whether only the truth value of the node counts."""
        return self.name in ("test", "ifs", "guard") or isinstance(self.parent, ast.BoolOp)


def functions(source: str) -> list[str]:
    """Return the names of all functions and methods, in the order of the source."""
    return [name for name, _ in _functions(ast.parse(source))]


def mutants(
    module: str, source: str, only: tuple[str, ...] | None, enums: dict[str, EnumMeta], *, tables: bool = False
) -> Iterator[Mutant]:
    """Yield the mutants of the functions `only`, or of all functions if this is None. With `tables`, also yield those
    of the module's tables. `enums` has the enumerations of the rules by name."""
    tree = ast.parse(source)
    for function, definition in _functions(tree):
        if only is None or function in only:
            is_constructor = function.endswith("_init__")
            found = [
                (place, node, new)
                for place, node in _nodes(definition)
                for new in _alternatives(node, place, enums, is_constructor=is_constructor)
            ]
            yield from _named(module, tree, function, found)

    if tables:
        for table, assignment in _tables(tree):
            yield from _named(module, tree, table, list(_of_table(assignment, enums)))


def _named(
    module: str, tree: ast.Module, function: str, found: list[tuple[_Place, ast.expr | ast.stmt, ast.AST]]
) -> Iterator[Mutant]:
    for place, node, new in found:
        whole = ast.fix_missing_locations(ast.copy_location(new, node))
        lines = (node.lineno, node.end_lineno or node.lineno)
        before = ast.unparse(node)
        after = ast.unparse(whole)
        yield Mutant(module, function, lines, before, after, _tree=tree, _place=place, _new=whole)


def codes(module: CodeType) -> dict[str, CodeType]:
    """Return the code of each function of a module, by its qualified name."""
    found = {}
    pending = [module]
    while pending:
        code = pending.pop()
        found[code.co_qualname] = code
        pending += (constant for constant in code.co_consts if isinstance(constant, CodeType))
    return found


def _functions(tree: ast.Module) -> Iterator[tuple[str, ast.FunctionDef]]:
    for statement in tree.body:
        if isinstance(statement, ast.FunctionDef):
            yield statement.name, statement
        elif isinstance(statement, ast.ClassDef):
            for inner in statement.body:
                if isinstance(inner, ast.FunctionDef):
                    yield f"{statement.name}.{inner.name}", inner


def _tables(tree: ast.Module) -> Iterator[tuple[str, ast.Assign | ast.AnnAssign]]:
    for statement in tree.body:
        match statement:
            case ast.Assign([ast.Name()], ast.BinOp(op=ast.BitOr())) | ast.AnnAssign(_, ast.Name("TypeAlias")):
                pass  # a type alias
            case ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name), value=ast.expr()):
                yield name, statement


def _nodes(parent: ast.AST) -> Iterator[tuple[_Place, ast.expr | ast.stmt]]:
    """Yield the expressions and statements below `parent`, in order. Assertions are left out, because they are only for
    the type checker."""
    for name, value in ast.iter_fields(parent):
        if (isinstance(parent, ast.FunctionDef) and name != "body") or name == "annotation":
            continue
        for index, child in enumerate(value if isinstance(value, list) else [value]):
            if not isinstance(child, ast.AST) or isinstance(child, ast.Assert):
                continue
            if isinstance(child, (ast.expr, ast.stmt)):
                yield _Place(parent, name, index if isinstance(value, list) else None), child
            yield from _nodes(child)


def _alternatives(
    node: ast.expr | ast.stmt, place: _Place, enums: dict[str, EnumMeta], *, is_constructor: bool
) -> Iterator[ast.AST]:
    """Yield each node that can take the place of `node` in a mutant."""
    yield from _vary_logic(node)
    yield from _vary_value(node, enums)
    yield from _vary_statement(node, enums, is_constructor=is_constructor)
    if place.is_condition and isinstance(node, (ast.Name, ast.Attribute, ast.Call)):
        yield ast.UnaryOp(ast.Not(), node)


def _vary_logic(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the changes of a comparison, of `and`, `or` and `not`, and of the functions in CALLS."""
    match node:
        case ast.Compare(left, ops, comparators):
            yield from _comparisons(left, ops, comparators)
        case ast.BoolOp(op, values):
            yield ast.BoolOp(ast.Or() if isinstance(op, ast.And) else ast.And(), values)
            for index in range(len(values)):
                rest = _without(values, index)
                yield ast.BoolOp(op, rest) if len(rest) > 1 else rest[0]
        case ast.UnaryOp(ast.Not(), operand):
            yield operand
        case ast.Call(ast.Name(name), args, keywords) if name in CALLS:
            yield ast.Call(ast.Name(CALLS[name], ast.Load()), args, keywords)


def _vary_value(node: ast.AST, enums: dict[str, EnumMeta]) -> Iterator[ast.AST]:
    """Yield the changes of a constant, of arithmetic, of a text, and of a member of an enumeration."""
    match node:
        case ast.Constant(bool(value)):
            yield ast.Constant(not value)
        case ast.Constant(int(value) | float(value)):
            yield ast.Constant(value + 1)
            yield ast.Constant(value - 1)
        case ast.UnaryOp(ast.USub(), operand) | ast.BinOp(operand, ast.Mod(), _):
            yield operand
        case ast.Call(ast.Attribute(text, "lower"), []):
            yield text
        case ast.Subscript(whole, ast.Slice(), ast.Load()):
            yield whole
        case ast.BinOp(left, op, right) if type(op) in ARITHMETIC:
            yield ast.BinOp(left, ARITHMETIC[type(op)](), right)
        case ast.Attribute(ast.Name(enum), attr, context) if enum in enums:
            for other in enums[enum].__members__:
                if other != attr:
                    yield ast.Attribute(ast.Name(enum, ast.Load()), other, context)


def _vary_statement(node: ast.AST, enums: dict[str, EnumMeta], *, is_constructor: bool) -> Iterator[ast.AST]:
    """Yield the changes of a statement, most of which replace it with `pass`."""
    match node:
        case ast.AugAssign(target, op, value) if type(op) in ARITHMETIC:
            yield ast.AugAssign(target, ARITHMETIC[type(op)](), value)
            yield ast.Pass()
        case ast.Expr(ast.Call(ast.Attribute(ast.Call(ast.Name("super"))))):
            return  # without `super`, the closure changes, so the new code would not fit the function
        case ast.Expr(ast.Call()) | ast.Delete() | ast.Raise():
            yield ast.Pass()
        case ast.Return(ast.Attribute(ast.Name(enum))) if enum in enums:
            yield ast.Pass()
        case ast.Assign([ast.Attribute() | ast.Subscript()]) if not is_constructor:
            yield ast.Pass()


def _comparisons(left: ast.expr, ops: list[ast.cmpop], comparators: list[ast.expr]) -> Iterator[ast.Compare]:
    for index, op in enumerate(ops):
        for other in COMPARISONS[type(op)]:
            yield ast.Compare(left, [*ops[:index], other(), *ops[index + 1 :]], comparators)
    match left, ops, comparators:
        case ast.Tuple(mine), [_], [ast.Tuple(theirs)]:
            for index in range(len(mine)):
                yield ast.Compare(_tuple(_without(mine, index)), ops, [_tuple(_without(theirs, index))])
        case _, [ast.In() | ast.NotIn()], [ast.Tuple(choices)]:
            for index in range(len(choices)):
                yield ast.Compare(left, ops, [_tuple(_without(choices, index))])


_NET: Final = re.compile(r"([0-9a-f.:]+)/([0-9]+)")
_LOOKAROUND: Final = re.compile(r"\(\?<?!.*?\)")


def _of_table(
    assignment: ast.Assign | ast.AnnAssign, enums: dict[str, EnumMeta]
) -> Iterator[tuple[_Place, ast.expr | ast.stmt, ast.AST]]:
    """Yield the changes of the assigned value. Its annotation is not changed, but shows which members of an enumeration
    a row may have."""
    assert assignment.value is not None
    types = ast.walk(assignment.annotation) if isinstance(assignment, ast.AnnAssign) else ()
    allowed = [
        node.slice.id
        for node in types
        if isinstance(node, ast.Subscript) and isinstance(node.slice, ast.Name) and node.slice.id in enums
    ]

    for place, node in (_Place(assignment, "value", None), assignment.value), *_nodes(assignment.value):
        match place.parent, place.name:
            case ast.Tuple(), "elts":
                yield place, node, ast.Starred(_tuple([]), ast.Load())
            case ast.Dict(), "values":
                for enum, member in ((each, member) for each in allowed for member in enums[each].__members__):
                    toggled = ast.Set([ast.Attribute(ast.Name(enum, ast.Load()), member, ast.Load())])
                    assert isinstance(node, ast.expr)
                    yield place, node, ast.BinOp(node, ast.BitXor(), toggled)

        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            for text in _texts(node.value):
                yield place, node, ast.Constant(text)
        for new in _alternatives(node, place, enums, is_constructor=False):
            yield place, node, new


def _texts(text: str) -> Iterator[str]:
    if net := _NET.fullmatch(text):
        yield from (f"{net[1]}/{int(net[2]) + by}" for by in (1, -1))
    for condition in _LOOKAROUND.finditer(text):
        yield text[: condition.start()] + text[condition.end() :]


def _without(values: list[ast.expr], index: int) -> list[ast.expr]:
    return values[:index] + values[index + 1 :]


def _tuple(values: list[ast.expr]) -> ast.Tuple:
    return ast.Tuple(values, ast.Load())
