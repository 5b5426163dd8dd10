"""Each rank in turn packs a fresh save of all ranks with tar, or deletes it at once."""
import os
import shutil
import subprocess
from pathlib import Path

import ranks

SHARD_BYTES = 24 << 20      # Viaduct still reads it when the next save comes

for turn in range(2 * ranks.size):
    packs, actor = divmod(turn, ranks.size)
    save = Path(f"out/step-{turn}")
    if ranks.rank == actor:
        save.mkdir(parents=True)
    ranks.barrier()
    for folder in ".", save.parent:     # NFS remembers missing names, also under torchrun
        os.listdir(folder)
    shard = save / f"rank-{ranks.rank}.pt"
    shard.write_bytes(os.urandom(1 << 19) * (1 if packs else SHARD_BYTES >> 19))
    ranks.barrier()
    if ranks.rank == actor:
        assert [each.stat().st_nlink for each in save.iterdir()] == [1] * ranks.size
        if packs:
            subprocess.run(f"set -o pipefail; tar cf - {save} | {{ sleep 1; cat >/dev/null; }}",
                           shell=True, executable="bash", check=True)
        shutil.rmtree(save)
    ranks.barrier()
    assert os.listdir(save.parent) == []
    ranks.step()
print("TIDY", ranks.rank)
