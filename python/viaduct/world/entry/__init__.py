"""How the program of a `parallel: torchrun` run is started. See README.md."""
