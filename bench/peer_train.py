"""PyTorch's training speed on the demo network, as JSON: peer_train.py STEPS THREADS [DEVICE].

It uses channels-last and fused AdamW. On a GPU the whole step is one CUDA graph, and its input stays
on the GPU. cuDNN may time its algorithms, use TF32 and be nondeterministic.
"""
import json
import sys
import time

import torch
from torch import nn

steps, threads, batch = int(sys.argv[1]), int(sys.argv[2]), 256
device = torch.device(sys.argv[3] if len(sys.argv) > 3 else "cpu")
gpu = device.type == "cuda"
torch.set_num_threads(threads)
torch.manual_seed(1)
net = nn.Sequential(
    nn.Conv2d(1, 24, 3, padding=1, bias=False), nn.BatchNorm2d(24), nn.ReLU(), nn.MaxPool2d(2),
    nn.Conv2d(24, 48, 3, padding=1, bias=False), nn.BatchNorm2d(48), nn.ReLU(), nn.MaxPool2d(2),
    nn.Flatten(), nn.Linear(48 * 49, 128), nn.ReLU(), nn.Linear(128, 10),
).to(device, memory_format=torch.channels_last)
optimizer = torch.optim.AdamW(net.parameters(), lr=1e-2, weight_decay=0.01, fused=True,
                              capturable=gpu)
x = torch.rand(batch, 1, 28, 28).contiguous(memory_format=torch.channels_last).to(device)
y = torch.randint(0, 10, (batch,), device=device)


def step():
    loss = nn.functional.cross_entropy(net(x), y)
    optimizer.zero_grad(set_to_none=True)
    loss.backward()
    optimizer.step()


def graphed_step():
    torch.cuda.set_device(device)
    torch.backends.cudnn.benchmark = True
    side, graph = torch.cuda.Stream(), torch.cuda.CUDAGraph()
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):    # PyTorch asks for a warm-up outside the default stream
        for _ in range(3):
            step()
    torch.cuda.synchronize()
    optimizer.zero_grad(set_to_none=True)
    with torch.cuda.graph(graph):
        step()
    return graph.replay


def seconds_of(one_step, count):
    begin = time.perf_counter()
    for _ in range(count):
        one_step()
    if gpu:
        torch.cuda.synchronize()
    return time.perf_counter() - begin


timed = graphed_step() if gpu else step
seconds_of(timed, min(steps, 5))
rate = steps * batch / seconds_of(timed, steps)
print(json.dumps({"samples_per_second": round(rate, 1), "torch": torch.__version__}))
