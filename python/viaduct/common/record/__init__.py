"""What identifies the model that has trained."""
