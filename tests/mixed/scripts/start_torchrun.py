"""The command `torchrun` as a script, so that it can be a fork too."""
from torch.distributed.run import main

main()
