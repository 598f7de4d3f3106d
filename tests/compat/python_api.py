"""Records or checks the public names of the Python package, from its source.

Additions pass: a name, a field at the end, or a parameter that no old call has to give.
Annotations are not recorded, because they change no call.
"""

import ast
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

FILE = "python.jsonl"
SOURCE = Path(__file__).resolve().parents[2] / "front-ends/python/pando"
# These decorators change how a function is used.
USES = {"property", "cached_property", "classmethod", "staticmethod", "contextmanager"}
# A name in a default value is recorded as the constant of its module that it stands for.
Constants = dict[str, ast.expr]
Item = dict[str, Any]
# Each item by its dotted name.
Api = dict[str, Item]


def read(package: Path = SOURCE) -> Api:
    """The names in `__all__` of the package, and the classes and functions of public modules."""
    modules = {path.stem: ast.parse(path.read_text()) for path in sorted(package.glob("*.py"))}
    api: Api = {}
    for name, module in modules.items():
        prefix = package.name if name == "__init__" else f"{package.name}.{name}"
        if name == "__init__" or _is_public(name):
            for exported in _exported(module):
                api |= _describe_name(modules, name, exported, f"{prefix}.{exported}")
    return api


def _is_public(name: str) -> bool:
    return not name.startswith("_") or name.endswith("__")


def _constants(body: list[ast.stmt]) -> Constants:
    constants = {}
    for node in body:
        match node:
            case ast.Assign([ast.Name(name)], value):
                constants[name] = value
            case ast.AnnAssign(ast.Name(name), _, ast.expr() as value):
                constants[name] = value
    return constants


def _exported(module: ast.Module) -> list[str]:
    if names := _constants(module.body).get("__all__"):
        return list(ast.literal_eval(names))
    definitions = (node for node in module.body if isinstance(node, ast.FunctionDef | ast.ClassDef))
    return [node.name for node in definitions if _is_public(node.name)]


def _describe_name(modules: dict[str, ast.Module], module: str, name: str, path: str) -> Api:
    """Follows imports within the package. Of several definitions, the last one counts."""
    if module not in modules:
        return {path: {"kind": "value"}}
    constants = _constants(modules[module].body)
    for node in reversed(modules[module].body):
        if isinstance(node, ast.FunctionDef) and node.name == name:
            return {path: _describe_function(node, constants)}
        if isinstance(node, ast.ClassDef) and node.name == name:
            return _describe_class(node, constants, path)
        if isinstance(node, ast.ImportFrom):
            for alias in node.names:
                if (alias.asname or alias.name) == name:
                    source = node.module if node.level else None
                    return _describe_name(modules, source or "", alias.name, path)
    return {path: {"kind": "value"}} if name in constants else {}


def _describe_class(node: ast.ClassDef, constants: Constants, path: str) -> Api:
    bases = [ast.unparse(base).partition("[")[0] for base in node.bases]
    fields: list[str] = []
    api: Api = {path: {"kind": "class", "bases": bases, "fields": fields}}
    for member in node.body:
        match member:
            case ast.FunctionDef(name) if _is_public(name):
                api[f"{path}.{name}"] = _describe_function(member, constants)
            case ast.AnnAssign(ast.Name(name)) if _is_public(name):
                fields.append(name)
    for name, value in _constants(node.body).items():
        if _is_public(name):
            api[f"{path}.{name}"] = {"kind": f"attribute {ast.unparse(value)}"}
    for name in _instance_attributes(node):
        api.setdefault(f"{path}.{name}", {"kind": "property", "parameters": []})
    return api


def _instance_attributes(node: ast.ClassDef) -> Iterator[str]:
    for inner in ast.walk(node):
        match inner:
            case ast.Attribute(ast.Name("self"), name, ast.Store()) if _is_public(name):
                yield name


def _describe_function(node: ast.FunctionDef, constants: Constants) -> Item:
    uses = sorted(USES & {ast.unparse(each).split(".")[-1] for each in node.decorator_list})
    if {"property", "cached_property"} & set(uses):
        return {"kind": "property", "parameters": []}
    arguments = node.args
    positional = [*arguments.posonlyargs, *arguments.args]
    defaults = [None] * (len(positional) - len(arguments.defaults)) + list(arguments.defaults)
    parameters = []
    for argument, default in zip(positional, defaults, strict=True):
        passed = "by position" if argument in arguments.posonlyargs else "either way"
        parameters.append(_parameter(argument.arg, passed, default, constants))
    for argument, default in zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True):
        parameters.append(_parameter(argument.arg, "by name", default, constants))
    for stars, rest in (("*", arguments.vararg), ("**", arguments.kwarg)):
        if rest:
            parameters.append({"name": stars, "passed": "by name", "default": "empty"})
    return {"kind": " ".join([*uses, "function"]), "parameters": parameters}


def _parameter(name: str, passed: str, default: ast.expr | None, constants: Constants) -> Item:
    if isinstance(default, ast.Name):
        default = constants.get(default.id, default)
    return {"name": name, "passed": passed, "default": default and ast.unparse(default)}


def differences(released: Api, found: Api) -> Iterator[str]:
    """The changes that can break a program that was written for the release."""
    for name, old in released.items():
        new = found.get(name)
        if new is None:
            yield f"{name} is gone"
        elif new["kind"] != old["kind"]:
            yield f"{name} is a {new['kind']} instead of a {old['kind']}"
        elif old["kind"] == "class":
            if new["fields"][: len(old["fields"])] != old["fields"]:
                yield f"{name} has the fields {new['fields']} instead of {old['fields']}"
            yield from (f"{name} is no {base}" for base in old["bases"] if base not in new["bases"])
        elif "parameters" in old:
            changes = _parameter_differences(old["parameters"], new["parameters"])
            yield from (f"{name}: {change}" for change in changes)


def _parameter_differences(released: list[Item], found: list[Item]) -> Iterator[str]:
    unmatched = list(found)
    for position, old in enumerate(released):
        name = old["name"]
        if old["passed"] == "by name":
            candidates = [each for each in found if each["passed"] != "by position"]
        else:
            candidates = [each for each in found[position:][:1] if each["passed"] != "by name"]
        if old["passed"] != "by position":
            named = (each for each in candidates if each["name"] == name)
            candidates = [each for each in named if each["passed"] != "by position"]
        if not candidates:
            yield f"`{name}` can no longer be passed {old['passed']}"
            continue
        new = candidates[0]
        unmatched.remove(new)
        if old["default"] not in (None, new["default"]):
            yield f"the default of `{name}` is {new['default']} instead of {old['default']}"
    yield from (f"`{each['name']}` is required" for each in unmatched if each["default"] is None)


def dump(api: Api) -> str:
    return "".join(json.dumps({"name": name} | api[name]) + "\n" for name in sorted(api))


def load(text: str) -> Api:
    return {item.pop("name"): item for item in map(json.loads, text.splitlines())}
