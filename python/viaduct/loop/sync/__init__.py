"""Synchronizes gradients, weights and small values between sites."""
