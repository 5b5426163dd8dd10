"""Which rank reads which samples."""
