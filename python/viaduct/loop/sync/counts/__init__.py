"""Counts the samples and losses that go into the metrics."""
