"""Records when each access key was last used, so that operators can find the keys that nobody needs."""

from dws.protocol.names import KEY_USE_PREFIX
from dws.tenancy.records import AccessKey
from dws.web.base.auth.timestamps import Timestamps


class KeyUseLog(Timestamps):
    """A writer of last-use times in the background. Use it only on the event loop's thread."""

    def note(self, key: AccessKey) -> None:
        self.touch(KEY_USE_PREFIX + key.id, f"the use of the access key {key.name}")
