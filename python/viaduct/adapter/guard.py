"""The checks of loop/checks/egress.py, for the values that an adapter sends or saves."""
from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from .environment import launch

if TYPE_CHECKING:
    from ..loop.checks.egress import Egress


class ResidencyGuard:
    """Finds values that could carry samples of a restricted source out of their site.

    Single numbers may leave, and so may texts whose words are in the script. `Hooks.guard` is the
    guard of a run. `ResidencyGuard()` makes a separate one, for use before `viaduct.join`.

    Example:
        ```python
        guard = ResidencyGuard() if launch().restricted else None
        ```
    """

    def __init__(self) -> None:
        from ..loop.checks.egress import Egress
        started = launch()
        self._egress = Egress([*started.ranks, *(each.name for each in started.sources)])

    @classmethod
    def _around(cls, egress: Egress) -> ResidencyGuard:
        guard = cls.__new__(cls)
        guard._egress = egress
        return guard

    def allow_words(self, text: str) -> None:
        """Lets further words leave the site.

        Args:
            text: Words of the framework, such as the names of its metrics.

        Example:
            ```python
            guard.allow_words("grad_norm learning_rate")
            ```
        """
        self._egress.allow_words(text)

    def may_leave(self, value: object) -> bool:
        """Applies the rule for entries of `run.state` to a value.

        Args:
            value: What the framework is about to save or upload.

        Returns:
            False for an unknown text, a list of values, or a tensor with dimensions.

        Example:
            ```python
            upload({name: value for name, value in logs.items() if guard.may_leave({name: value})})
            ```
        """
        return self._egress.is_plain(value)

    def check_texts(self, what: str, value: object) -> None:
        """Applies the rule of `run.gather`, which refuses texts only.

        Args:
            what: Names the value in the error.
            value: Numbers and strings, in lists and dicts.

        Raises:
            SourceError: A text has an unknown word.

        Example:
            ```python
            guard.check_texts("a metric's name", metrics)
            ```
        """
        self._egress.check_texts(what, value)

    def check_only(self, key: str, parts: Callable[[], Iterable[tuple[str, object]]]) -> None:
        """Narrows the check of an entry of `run.state` to the parts that a script can fill.

        Args:
            key: The name of the entry. The adapter vouches for the rest of it.
            parts: Gives the names and values of these parts before each seal.

        Example:
            ```python
            guard.check_only("callback", vars(callback).items)
            ```
        """
        self._egress.parts[key] = parts
