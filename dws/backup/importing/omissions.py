"""What an import cannot carry over."""

from collections.abc import Callable
from typing import NamedTuple


class Omission(NamedTuple):
    """An object, a setting or a permission that is left out or narrowed. `where` names it in the source."""

    where: str
    reason: str


#: Several threads may call this at once.
OnOmission = Callable[[Omission], None]
