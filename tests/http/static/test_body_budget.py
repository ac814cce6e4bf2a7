"""Large bodies are counted for as long as anything refers to them."""

from dws.http.static.body_budget import Allocation, BodyBudget
from dws.limits import KIB, MIB


def test_a_body_is_counted_until_its_last_view_is_gone() -> None:
    budget = BodyBudget(limit_bytes=MIB)
    body = Allocation(budget, MIB).attach(bytes(MIB))
    assert body == bytes(MIB)
    view = memoryview(body)[1:]
    del body
    assert not budget.has_room(MIB)
    assert budget.has_room(KIB), "small bodies are always served from memory"
    del view
    assert budget.has_room(MIB)


def test_a_failed_load_returns_its_allocation() -> None:
    budget = BodyBudget()
    allocation = Allocation(budget, MIB)
    assert budget.used_bytes == MIB
    del allocation
    assert budget.used_bytes == 0
