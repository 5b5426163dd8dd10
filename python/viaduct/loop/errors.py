"""Errors about a script's data."""


class DataError(ValueError):
    """The data cannot be dealt so that each sample counts once."""


class SourceError(DataError):
    """A ValueError about `data.sources`. Its text leaves the site, so it must quote no data.

    Example:
        ```python
        if launch().sources:
            raise SourceError("this framework opens its data at every site.")
        ```
    """

    may_leave_site = True
