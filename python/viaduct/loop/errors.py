"""Errors about a script's data."""


class DataError(ValueError):
    """The data cannot be dealt so that each sample counts once."""


class SourceError(DataError):
    """About data.sources. Its text quotes no data, so it may leave the site."""

    may_leave_site = True
