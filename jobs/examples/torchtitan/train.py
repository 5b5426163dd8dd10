"""The same as `python3 -m torchtitan.train`, also on a machine without a GPU."""
import torch  # noqa: F401, I001 (first, so that a restart need not import it again)
import on_cpu  # noqa: F401
from torchtitan.train import main

main()
