"""`parallel: torchrun`: all sites as one torch.distributed world. See README.md."""
