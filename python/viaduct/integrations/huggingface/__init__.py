"""The Trainer, TRL and Accelerate."""
