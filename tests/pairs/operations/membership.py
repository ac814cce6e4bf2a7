"""What joins and removals of hosts do to the stored pages. None of it may change what users see."""

from tests.pairs.operations.disasters import is_healthy
from tests.pairs.step import Step, operation


@operation(2, is_healthy)
def replace_server(step: Step) -> None:
    old = step.pick("server", step.cluster.servers)
    step.cluster.replace_server(old, f"new-{step.number}", is_dead=step.flip("dead"))


@operation(1, is_healthy)
def lower_and_raise_copies(step: Step) -> None:
    step.cluster.change_copies(1)
    step.cluster.change_copies(2)
