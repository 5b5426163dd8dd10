"""Records which sites take part, and judges their health and speed."""
