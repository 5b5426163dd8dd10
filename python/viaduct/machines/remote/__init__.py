"""Scripts that the machine's own Python runs. Each uses only the standard library."""
