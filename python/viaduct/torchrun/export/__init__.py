"""The export of a model that an unchanged program has saved.

`export/script.c` starts this package in place of a training script, with the same request and
answer. Begin in stage.py.

Only safetensors and text files lie beside the weights, and `saves` calls nothing that a pickle
names. So no library can unpickle a file or run its code. The user's `files` go into a subfolder.
"""
