"""The sites with `via: ssh`: starts, prepares, connects and releases their machines. No torch."""
