"""One step of a sequence, and the decorator that makes a function an operation."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple, TypeVar

from dws.errors import DwsError
from tests.pairs.cluster import FaultyCluster
from tests.pairs.model import Bucket, Content, Model

T = TypeVar("T")


@dataclass
class Step:
    """What an operation works with. `notes` are its random choices and outcomes, for the failure report."""

    number: int
    cluster: FaultyCluster
    model: Model
    bucket_name: str
    random: Random
    notes: list[str] = field(default_factory=list)

    @property
    def bucket(self) -> Bucket:
        return self.model.buckets[self.bucket_name]

    def pick(self, label: str, options: Sequence[T]) -> T:
        choice = self.random.choice(options)
        self.notes.append(f"{label}={choice!r}")
        return choice

    def flip(self, label: str) -> bool:
        return self.pick(label, (False, True))

    def new_content(self, path: str, padding_bytes: int = 0) -> Content:
        content = Content(self.bucket.customer, path, self.number, padding_bytes, self.bucket.rules_in(path))
        self.model.contents[content.body] = content
        return content

    @contextmanager
    def may_fail(self, *errors: type[DwsError], when: bool) -> Iterator[None]:
        """Accept these errors if `when` is true. The rest of the block then does not update the model."""
        try:
            yield
        except errors as error:
            if not when:
                raise
            self.notes.append(f"-> {type(error).__name__}")


Action = Callable[[Step], None]
Precondition = Callable[[Step], object]


class Operation(NamedTuple):
    run: Action
    weight: float
    preconditions: tuple[Precondition, ...]


def operation(weight: float, *preconditions: Precondition) -> Callable[[Action], Operation]:
    """Declare an operation with its relative frequency. It is drawn only while all preconditions hold."""
    return lambda run: Operation(run, weight, preconditions)


def bucket_exists(step: Step) -> bool:
    return not step.bucket.is_removed


def accepts_uploads(step: Step) -> bool:
    return step.cluster.accepts_uploads
