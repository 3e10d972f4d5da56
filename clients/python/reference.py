"""Prints the API of the package as Markdown, for docs/site/build to append to docs/reference/python.md.

It only reads the signatures and docstrings in the sources, so the package need not be built.
"""

import ast
from collections.abc import Iterator
from pathlib import Path

PACKAGE = Path(__file__).resolve().parent / "multibeam"
LINE_LENGTH = 100

Function = ast.FunctionDef | ast.AsyncFunctionDef


def definitions(module: str) -> dict[str, ast.stmt]:
    """The classes, functions and type aliases of a module, by name."""
    found: dict[str, ast.stmt] = {}
    for node in ast.parse(next(PACKAGE.glob(f"{module}.py*")).read_text()).body:
        match node:
            case ast.ClassDef() | ast.FunctionDef():
                found[node.name] = node
            case ast.Assign(targets=[ast.Name(id=name)]):
                found[name] = node
    return found


def exports() -> Iterator[tuple[str, dict[str, ast.stmt]]]:
    """Each name that the package imports from its modules, with the definitions of that module."""
    for node in ast.parse((PACKAGE / "__init__.py").read_text()).body:
        if isinstance(node, ast.ImportFrom) and node.module:
            module = definitions(node.module)
            yield from ((alias.name, module) for alias in node.names)


def code(text: str) -> str:
    return f"```python\n{text}\n```"


def signature(function: Function) -> str:
    returns = ast.unparse(function.returns) if function.returns else "None"
    if any(ast.unparse(decorator) == "property" for decorator in function.decorator_list):
        return f"{function.name}: {returns}"
    args = function.args
    defaults = [None] * (len(args.args) - len(args.defaults)) + [*args.defaults, *args.kw_defaults]
    parameters = [
        ast.unparse(arg) + (f" = {ast.unparse(default)}" if default else "")
        for arg, default in zip(args.args + args.kwonlyargs, defaults)
    ]
    if args.kwonlyargs:
        parameters.insert(len(args.args), "*")
    head = f"{'async ' if isinstance(function, ast.AsyncFunctionDef) else ''}def {function.name}"
    line = f"{head}({', '.join(parameters)}) -> {returns}"
    if len(line) <= LINE_LENGTH:
        return line
    return f"{head}(\n" + "".join(f"    {parameter},\n" for parameter in parameters) + f") -> {returns}"


def members(node: ast.ClassDef, module: dict[str, ast.stmt]) -> list[ast.stmt]:
    """The body of a class, followed by those of its private base classes."""
    names = (ast.unparse(base).split("[")[0] for base in node.bases)
    bases = (module.get(name) for name in names if name not in dict(exports()))
    return node.body + [member for base in bases if isinstance(base, ast.ClassDef) for member in base.body]


def describe_class(node: ast.ClassDef, module: dict[str, ast.stmt]) -> Iterator[str | None]:
    bases = [name for name in map(ast.unparse, node.bases) if name.split("[")[0] not in module or name in dict(exports())]
    body, methods = [], []
    for member in members(node, module):
        if isinstance(member, ast.AnnAssign) and not ast.unparse(member).startswith("_"):
            body.append(f"{ast.unparse(member.target)}: {ast.unparse(member.annotation)}")
        elif isinstance(member, Function) and member.name == "__init__" and member in node.body:
            body.extend(signature(member).splitlines())
        elif isinstance(member, Function) and not member.name.startswith("_"):
            methods.append(member)
    head = f"class {node.name}({', '.join(bases)})" if bases else f"class {node.name}"
    yield code("\n    ".join([f"{head}:", *body]) if body else head)
    yield ast.get_docstring(node)
    for method in methods:
        yield from (f"### {node.name}.{method.name}", code(signature(method)), ast.get_docstring(method))


def blocks() -> Iterator[str | None]:
    for name, module in sorted(exports(), key=lambda export: export[0] != "Client"):
        yield f"## {name}"
        match module[name]:
            case ast.ClassDef() as node:
                yield from describe_class(node, module)
            case ast.FunctionDef() as function:
                yield from (code(signature(function)), ast.get_docstring(function))
            case alias:
                yield code(ast.unparse(alias))


if __name__ == "__main__":
    print("\n\n".join(filter(None, blocks())))
