"""The steps of a run that the new backup does not depend on, such as reading back a sample."""

from collections.abc import Iterator
from contextlib import contextmanager

from dws.backup.stores.interface import StoreError


class SideChecks:
    """Collects the failures of such steps. A run with a failure stores its backup, and prunes nothing.

    Attributes:
        failed: The first error of each failed step.
    """

    def __init__(self) -> None:
        self.failed: dict[str, str] = {}

    @contextmanager
    def attempt(self, step: str) -> Iterator[None]:
        """Run a block, and record an error of the store instead of raising it. `step` precedes "failed"."""
        try:
            yield
        except (StoreError, OSError) as error:
            self.failed.setdefault(step, str(error))

    @property
    def problems(self) -> tuple[str, ...]:
        return tuple(
            f"{step} failed, so the old backups stay beside the new one: {error}"
            for step, error in self.failed.items()
        )
