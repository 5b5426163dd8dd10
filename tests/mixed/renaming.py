"""Gives the functions and classes of the scripts random names, which must change nothing.

The oracle runs the scripts as they are. Methods keep their names, because frameworks call them.
"""
import ast
import random

# Names that once decided something, or look as if they might.
WORDS = "save", "checkpoint", "ckpt", "dump", "write", "load", "eval", "train", "x", "Trainer"


def _defined(tree):
    return [node.name for node in tree.body if isinstance(node, (ast.FunctionDef, ast.ClassDef))]


def write(scripts, into, seed):
    trees = {path.stem: ast.parse(path.read_text()) for path in sorted(scripts.glob("*.py"))}
    dice = random.Random(seed)
    new = {module: {name: f"{dice.choice(WORDS)}_{dice.randrange(1 << 32):x}"
                    for name in _defined(tree)} for module, tree in trees.items()}
    into.mkdir(exist_ok=True)
    for module, tree in trees.items():
        own = dict(new[module])
        for node in tree.body:
            if isinstance(node, ast.ImportFrom) and node.module in new:
                for alias in node.names:
                    own[alias.name] = new[node.module].get(alias.name, alias.name)
                    alias.name = own[alias.name]
            elif isinstance(node, (ast.FunctionDef, ast.ClassDef)):
                node.name = own[node.name]
        for node in ast.walk(tree):
            if isinstance(node, ast.Attribute) and getattr(node.value, "id", "") in new:
                node.attr = new[node.value.id].get(node.attr, node.attr)
            elif isinstance(node, ast.Name):
                node.id = own.get(node.id, node.id)
            elif isinstance(node, ast.arg):
                node.arg = own.get(node.arg, node.arg)
        (into / f"{module}.py").write_text(ast.unparse(tree))
    return into
