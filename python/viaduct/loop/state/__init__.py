"""Captures and restores a rank's training state."""
