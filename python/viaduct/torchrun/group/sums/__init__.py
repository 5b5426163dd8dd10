"""Adds up tensors, and divides a large call among the members of a site.

A large call is cut into sections, which bound its memory. Each member carries one slice of each
section over the link. Begin to read in `sliced.py`.

- Only `nccl.py` calls NCCL: in the caller's thread, before that call waits for the link.
- The sum of a local step stays on the GPUs. A codec runs there too. Other calls copy to the host,
  through pinned memory up to 256 MiB.
"""
