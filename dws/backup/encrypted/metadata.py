"""The encoding of all objects except packs: a line with the format and the key's id, and then sealed JSON."""

import re
from collections.abc import Iterable
from typing import Final, TypeVar

import msgspec
import zstandard

from dws.backup.encrypted.keys import WriteKey
from dws.backup.encrypted.layout import FORMAT
from dws.backup.stores.interface import Store
from dws.errors import IntegrityError, NotAllowed

_HEADER: Final = re.compile(rb"dws-backup (\d{1,4}) ([0-9a-f]{8})\n")
_HEADER_MAX_BYTES: Final = 32

_Value = TypeVar("_Value")


class MetadataStore:
    """Reads and writes the encrypted metadata in a store. It is thread-safe."""

    def __init__(self, store: Store, key: WriteKey) -> None:
        self.store = store
        self.key = key
        self._header = f"dws-backup {FORMAT} {key.id}\n".encode()

    def put(self, name: str, value: object) -> None:
        self.store.put(
            name, self._header + self.key.seal(name, zstandard.compress(msgspec.json.encode(value)))
        )

    def get(self, name: str, kind: type[_Value]) -> _Value:
        """Return an object's value. Raises IntegrityError if it is missing, damaged or too new."""
        data, path = self.store.get(name), f"{self.store.location}/{name}"
        if (header := _HEADER.match(data)) and (found := int(header[1])) > FORMAT:
            raise IntegrityError(f"{path} has backup format {found}, which requires a newer dws release")
        try:
            compressed = self.key.unseal(name, data.removeprefix(self._header))
        except IntegrityError as error:
            raise IntegrityError(f"{path} is damaged: {error}") from None
        return msgspec.json.decode(zstandard.decompress(compressed), type=kind)

    def check_key(self, names: Iterable[str], remedy: str) -> None:
        """Raise NotAllowed if these objects were written with another key, and none of them with this one."""
        other = ""
        for name in sorted(names, reverse=True):  # a running backup may be deleting the oldest
            if header := _HEADER.match(self.store.get(name, 0, _HEADER_MAX_BYTES)):
                if (other := header[2].decode()) == self.key.id:
                    return
        if other:
            raise NotAllowed(
                f"wrong recovery key: the backups in {self.store.location} were made for key {other},"
                f" not for key {self.key.id}; {remedy}"
            )
