"""Runs the open calls of a group beside the program, in the right order.

- Calls begin in their order. A call waits for earlier ones that use its memory, and a barrier for
  all.
- The capture of a CUDA graph begins only when no call on a device is open, and no callback of one
  runs.
"""
