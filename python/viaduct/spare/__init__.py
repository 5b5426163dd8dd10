"""The spare process, which imports PyTorch once and forks the ranks."""


def main(*limit: int) -> None:
    """What agent/spare.c calls. Each rank imports this package, but needs only guard.py."""
    from .server import main as serve

    serve(*limit)
