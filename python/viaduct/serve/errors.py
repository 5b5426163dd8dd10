"""The one error of this package."""

# Exit codes of the `viaduct` command.
USAGE, FAILED, NOT_FOUND, DENIED, CONFLICT = 2, 3, 4, 5, 6


class ServeError(Exception):
    """Its text says what happened and what to do."""

    def __init__(self, text: str, code: int = FAILED) -> None:
        super().__init__(text)
        self.code = code
