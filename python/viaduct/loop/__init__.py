"""Scripts that keep their own loop: `viaduct.join(model, state=...)`. Begin in run.py."""
