"""Makes a trained model smaller, and recovers its quality in a second run. See README.md."""
