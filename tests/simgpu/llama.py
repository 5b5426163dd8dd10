"""Modules with the parameters of Llama models, and almost none of their computation."""
import torch
from torch import nn

# width, width of the MLP, layers, width of keys and values, vocabulary, has a head of its own
SIZES = {"tiny": (32, 64, 2, 16, 96, True), "1B": (2048, 8192, 16, 512, 128256, False),
         "8B": (4096, 14336, 32, 1024, 128256, True), "small": (256, 512, 2, 128, 512, True)}


class _Use(torch.autograd.Function):
    @staticmethod
    def forward(context, value, *parameters):
        context.save_for_backward(*parameters)
        return value.clone()

    @staticmethod
    def backward(context, gradient):
        return gradient, *map(torch.ones_like, context.saved_tensors)


class _Part(nn.Module):
    def __init__(self, device, **shapes):
        super().__init__()
        for name, shape in shapes.items():
            self.register_parameter(name, nn.Parameter(torch.zeros(shape, device=device)))

    def forward(self, value):
        return _Use.apply(value, *self.parameters())


class Llama(nn.Module):
    def __init__(self, size, device):
        super().__init__()
        width, inner, layers, keys, words, has_head = SIZES[size]
        self.embedding = _Part(device, weight=(words, width))
        self.layers = nn.Sequential(*(
            _Part(device, q=(width, width), k=(keys, width), v=(keys, width), o=(width, width),
                  gate=(inner, width), up=(inner, width), down=(width, inner), norm1=width,
                  norm2=width) for _ in range(layers)))
        self.end = _Part(device, norm=width, **({"head": (words, width)} if has_head else {}))

    def forward(self, *_):
        return self.end(self.layers(self.embedding(torch.ones((), device=self.end.norm.device))))


model = Llama
