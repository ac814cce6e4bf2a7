"""The console's process and front end. Importing this module loads none of the console's API."""

import fcntl
import logging
import os
import shutil
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from dws.protocol.addresses import is_loopback
from dws.web.base.link import ClusterLink
from dws.web.base.metrics.request_counts import RequestCounts
from dws.web.base.process import Api, ApiFrontEnd, Process
from dws.web.base.settings import ProcessSettings
from dws.web.console.settings import ConsoleSettings

_log = logging.getLogger("dws.console")

_SPOOL_DIRECTORY: Final = "deploys"


class ConsoleFrontEnd(ApiFrontEnd):
    role = "console"
    module = "dws.web.console.application"

    def __init__(
        self, link: ClusterLink, settings: ConsoleSettings, counts: RequestCounts, worker: int = 0
    ) -> None:
        super().__init__(link, settings.name, counts)
        self._settings = settings
        self._resources = ExitStack()
        self._spool = _open_spool(settings.data, worker, self._resources) if settings.data else None

    def build(self) -> Api:
        from dws.web.console.application import Console

        return Console(self.link, self._settings, self._spool)

    def close(self) -> None:
        super().close()
        self._resources.close()


class ConsoleProcess(Process[ConsoleSettings]):
    role = "console"

    def on_listening(self, port: int) -> None:
        settings, url = self.settings, self.url(port)
        _log.info("%s serves the console of the cluster %s at %s", settings.name, settings.balancer, url)
        warn_if_unencrypted(settings)
        super().on_listening(port)

    def front_end(self, link: ClusterLink, port: int) -> ConsoleFrontEnd:
        front_end = ConsoleFrontEnd(link, self.settings, self.request_counts())
        front_end.load()
        return front_end


def warn_if_unencrypted(settings: ProcessSettings) -> None:
    if not (is_loopback(settings.bind) or settings.https.is_https):
        _log.warning("the console has no HTTPS, so access keys cross the network unencrypted")


def _open_spool(data: Path, worker: int, resources: ExitStack) -> Path:
    """Return a worker's directory for the files of deploys, without any that a killed process left there."""
    spool = data / (f"{_SPOOL_DIRECTORY}-{worker}" if worker else _SPOOL_DIRECTORY)
    # The directory itself stays, because a full disk has no block for a new one.
    spool.mkdir(mode=0o700, parents=True, exist_ok=True)
    spool.chmod(0o700)
    resources.callback(os.close, lock := os.open(spool, os.O_RDONLY))
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        _log.debug("not emptying %s, where a predecessor may be finishing a deploy: %s", spool, error)
    else:
        for entry in spool.iterdir():
            if entry.is_dir():
                shutil.rmtree(entry)
            else:
                entry.unlink()
    fcntl.flock(lock, fcntl.LOCK_SH)
    return spool
