"""Synchronizes gradients, weights and small values between sites.

A gradient goes through `weights`, `communicator`, `exchange/group` and `exchange/exchanges`, in
this order.

- The kinds of exchanges and the keys of notes cross the link, so all sites must know them alike.
- `duplicate_data.DuplicateCheck` keeps its module and its name. It is a hook of the model until the
  sites have compared their first batches, so an early `torch.save(model)` stores that name.
"""
