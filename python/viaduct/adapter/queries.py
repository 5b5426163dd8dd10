"""How a run would treat an object. PyTorch is imported only when an adapter asks."""


def has_state(value: object) -> bool:
    """Tells whether a restart restores this object in place if `run.state` names it.

    Args:
        value: Any object, such as an attribute of a callback.

    Returns:
        True for random number generators, and for objects with `state_dict()` and
            `load_state_dict()`.

    Example:
        ```python
        run.state["helpers"] = {k: v for k, v in vars(callback).items() if has_state(v)}
        ```
    """
    from ..common.tensors.inventory import accessors_of
    return accessors_of(value) is not None


def is_read_by_shards(stream: object) -> bool:
    """Tells whether `run.loader` gives each rank its own shards of a stream.

    Args:
        stream: An iterable data set. A wrapper around it would hide its shards.

    Returns:
        False if each rank reads the whole stream and keeps its share.

    Example:
        ```python
        loader = run.loader(stream if is_read_by_shards(stream) else Reordered(stream), 32)
        ```
    """
    from ..loop.data.shard_formats import shards_of
    return shards_of(stream, None) is not None
