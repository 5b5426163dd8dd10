"""Names, local shards and hashes of tensors."""
