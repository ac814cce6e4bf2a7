"""Lists the names in an in-memory catalog, including those that have only a history."""

from dws.compatibility.memory_catalog.catalog import Catalog


def order_names(catalog: Catalog) -> bool:
    """Do one step of sorting for `names_from`. Return True if nothing is left to sort."""
    return catalog.order_names() and catalog.history.order_names()


def names_from(catalog: Catalog, prefix: str, after: str, limit: int) -> list[str]:
    """Return the next names of pages that exist or have a history. Fewer than `limit` mean the end."""
    current, past = catalog.names_from(prefix, after, limit), catalog.history.names_from(prefix, after, limit)
    return sorted({*current[0], *past[0]})[:limit]
