"""The pooling lies in a further folder, so export() loads the whole model."""
import os

from sentence_transformers import SentenceTransformer


def export():
    return {"model": own(os.environ["SAVES"]), "weights": False}


def untrained():
    return SentenceTransformer(f"{os.environ['INPUTS']}/llama", device="cpu")


def own(saves):
    return SentenceTransformer(saves, device="cpu", local_files_only=True)


def outputs(model):
    return model.encode(["w1 w2 w3"], convert_to_tensor=True)
