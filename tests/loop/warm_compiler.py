"""For a list of modules in forks.py: loads what the first call of a compiled function would."""
import importlib

for name in ("torch._dynamo", "torch._functorch.aot_autograd", "torch._inductor.lowering",
             "torch._inductor.pattern_matcher", "networkx"):
    importlib.import_module(name)
del __file__    # else a run takes this file for a part of each script in this folder
