"""The program of reads.py: one epoch over small files, or over a file that it maps."""
import glob
import sys
import time
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, Dataset, DistributedSampler

SAMPLE_BYTES, BATCH = 3072, 256


class Samples(Dataset[torch.Tensor]):
    def __init__(self, part: str, count: int) -> None:
        self._count, self._part = count, part
        if part == "files":
            self._paths = glob.glob("files/*/*")
        else:
            self._mapped = np.memmap("large.bin", np.uint8, "r")

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, index: int) -> torch.Tensor:
        if self._part == "files":
            data = np.frombuffer(Path(self._paths[index]).read_bytes(), np.uint8)
        else:
            at = index * ((len(self._mapped) - SAMPLE_BYTES) // self._count)
            data = self._mapped[at:at + SAMPLE_BYTES]
        return torch.from_numpy(data.astype(np.float32) / 255)


def main() -> None:
    dist.init_process_group("gloo")
    width = int(sys.argv[3])
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(
        torch.nn.Unflatten(1, (3, 32, 32)), torch.nn.Conv2d(3, width, 3), torch.nn.ReLU(),
        torch.nn.Conv2d(width, 2 * width, 3), torch.nn.AdaptiveAvgPool2d(1)))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    began_s = time.monotonic()
    samples = Samples(sys.argv[1], int(sys.argv[2]))
    for batch in DataLoader(samples, BATCH, sampler=DistributedSampler(samples)):
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
    if dist.get_rank() == 0:
        Path("epoch_s").write_text(str(time.monotonic() - began_s))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
