"""The same as `python3 -m torchtitan.train`, also on a machine without a GPU."""
import on_cpu  # noqa: F401, I001 (first)
from torchtitan.train import main

main()
