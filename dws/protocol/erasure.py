"""The pages that an erasure covers. The balancer and the web servers must agree on them."""

from dws.protocol.namespace import Kind, kind_of


def covers(target: str, name: str) -> bool:
    """Return True if erasing a page or folder includes the deleted versions of the page `name`.

    Every erasure includes the deleted parts of multipart uploads, whose names do not reveal their page.
    """
    return name == target or name.startswith(target.removesuffix("/") + "/") or kind_of(name) is Kind.UPLOAD
