"""Each public name has types, and a docstring from which the API reference can be made."""
import ast
import importlib
import inspect
import re
import textwrap

import viaduct
from viaduct import adapter
from viaduct.loop.data.loader import Loader

# The other methods of this class are called by the run.
ONLY = {"Loader": {"__iter__", "__len__", "epoch", "enumerate", "has_next"}}
MADE_BY_VIADUCT = {"Run", "Loader"}
# They are read without the seconds that importing their framework takes.
UNIMPORTED = {"Accelerator": ("viaduct.integrations.huggingface.accelerator", "Alone")}


def definition(body, name):
    """The last one, behind any overloads."""
    return next((node for node in reversed(body) if getattr(node, "name", "") == name), None)


def public():
    values = [Loader, *(getattr(module, name) for module in (viaduct, adapter)
                        for name in module.__all__
                        if name not in {*UNIMPORTED, "__version__", "adapter"})]
    for module, name in [*UNIMPORTED.values(), *((v.__module__, v.__name__) for v in values)]:
        source = importlib.util.find_spec(module).loader.get_source(module)
        node = definition(ast.parse(source).body, name)
        yield name, node
        if isinstance(node, ast.ClassDef):
            for member in ONLY.get(name, {each.name for each in node.body if isinstance(
                    each, ast.FunctionDef) and not each.name.startswith("_")}):
                yield f"{name}.{member}", definition(node.body, member)


def faults_of(node):
    sections = dict(re.findall(r"^(\w+):\n((?:    .*\n|\n)+)", f"{ast.get_docstring(node)}\n",
                               re.M))
    example = re.search(r"```python\n(.+)```", sections.get("Example", ""), re.S)
    if not example or not ast.parse(textwrap.dedent(example[1])).body:
        yield "no example"
    if isinstance(node, ast.ClassDef):
        node = None if node.name in MADE_BY_VIADUCT else definition(node.body, "__init__")
    if node is None:
        return
    given = node.args
    named = [each for each in (*given.args, *given.kwonlyargs) if each.arg != "self"]
    if re.findall(r"^    \**(\w+):", sections.get("Args", ""), re.M) != [
            each.arg for each in (*named, given.vararg, given.kwarg) if each]:
        yield "other arguments"
    for each in named:
        if not each.annotation or re.search(r"\bAny\b", ast.unparse(each.annotation)):
            yield f"no exact type of {each.arg}"
    result = ast.unparse(node.returns) if node.returns else "Any"
    if result == "Any":
        yield "no exact result"
    if (result != "None") != bool(sections.keys() & {"Returns", "Yields"}):
        yield "another result"


def test_each_public_name_has_types_arguments_result_and_example():
    faults = {name: list(faults_of(node)) for name, node in public()}
    assert {"join", "Run.mean", "Loader.epoch", "Hooks.ranks", "Alone.epochs"} <= set(faults)
    assert {name: found for name, found in faults.items() if found} == {}


def test_a_bare_function_is_found():
    assert list(faults_of(ast.parse(inspect.getsource(definition)).body[0])) == [
        "no example", "other arguments", "no exact type of body", "no exact type of name",
        "no exact result", "another result"]
