"""The proxy and the model servers that need only what pip installs. Each runs as a process.

The package above imports none of them.

- `fields`, `number_lists` and the two protocols do no I/O. `tests/fuzz/test_serve_requests.py`
  damages their input.
- A request carries only numbers and text. No field of it names a file, an address or code.
- A field that would change the answer is carried out or refused, but never ignored.
- A model computes in other threads than the event loop, so a busy server still answers `/health`.
"""
