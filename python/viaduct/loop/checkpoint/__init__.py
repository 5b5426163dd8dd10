"""Seals and checkpoints, and the state from which a site goes on."""
