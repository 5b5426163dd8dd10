"""Compares an export with the model that the program's library loads from the program's saves.

usage: compare.py MODULE FOLDER, in the program's environment. Each module beside this file has
export() for Viaduct, own(saves) and outputs(model). It may have exported(folder) or untrained().
"""
import importlib
import os
import sys

import safetensors.torch
import torch

module, folder = importlib.import_module(sys.argv[1]), sys.argv[2]
with torch.no_grad():
    if hasattr(module, "exported"):
        model = module.exported(folder)
    else:
        model = module.untrained() if hasattr(module, "untrained") else module.export()["model"]
        model.load_state_dict(safetensors.torch.load_file(f"{folder}/model.safetensors"))
    found, wanted = (module.outputs(each.eval())
                     for each in (model, module.own(os.environ["SAVES"])))
assert wanted.std() > 0
torch.testing.assert_close(found, wanted, rtol=0, atol=1e-5)
