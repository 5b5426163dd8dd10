"""Where the tests of python/viaduct compute: DEVICE=cuda in the environment says a GPU, else it is the CPU. Import it before anything computes."""
import os

import torch

DEVICE = torch.device(os.environ.get("DEVICE", "cpu"))
if DEVICE.type == "cuda":
    # Results are compared between batches of other sizes, and bit for bit between processes.
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    torch.backends.cudnn.allow_tf32 = torch.backends.cuda.matmul.allow_tf32 = False
    torch.use_deterministic_algorithms(True, warn_only=True)
if os.environ.get("FAKE_GPU"):      # the CPU computes, and libviaduct sees a GPU
    import fake_gpu
    fake_gpu.with_driver()
