"""Carries sums and notes between the ranks of all sites."""
