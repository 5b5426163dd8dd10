"""Loads PyTorch's exporter to ONNX, also in a list of modules in forks.py.

The exporter would build the same table of operators for each model, which takes over a second.
"""
import functools
import importlib

from torch.onnx._internal.exporter._registration import ONNXRegistry

for name in "torch.onnx._internal.exporter._compat", "torch.export._trace", "networkx":
    importlib.import_module(name)
ONNXRegistry.from_torchlib = staticmethod(functools.cache(ONNXRegistry.from_torchlib))
ONNXRegistry.from_torchlib(opset_version=18)    # OPSET of viaduct.compress.onnx_file
del __file__    # else a run takes this file for a part of each script in this folder
