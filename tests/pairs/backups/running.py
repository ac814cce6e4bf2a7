"""A backup that runs while a sequence continues, and the check that it has saved the state after one step."""

import json
from collections.abc import Iterable
from copy import deepcopy
from pathlib import Path
from typing import NamedTuple

from dws.backup.base.manifest import BackupEntry
from dws.backup.encrypted.keys import RecoveryKey
from dws.backup.targets import is_encrypted, open_reader
from dws.protocol.messages import Record
from dws.protocol.names import CONFIG_PREFIX, KEYS_PREFIX, Kind, kind_of
from dws.tenancy.records import BUCKETS, DOMAINS, PASSWORDS
from tests.pairs.backups import paced_requests
from tests.pairs.bulk.paced import PacedProcess
from tests.pairs.cluster import FaultyCluster
from tests.pairs.model import Model
from tests.pairs.readers import listed_ids

SETTINGS = (BUCKETS, DOMAINS, KEYS_PREFIX, PASSWORDS)
RELEASE_LIST = "/_dws-releases/state"
#: The name, digest and metadata of each page.
Pages = set[tuple[object, ...]]


class Moment(NamedTuple):
    """The model after a step, and the pages that the cluster had then."""

    step: int
    model: Model
    pages: Pages


class RunningBackup(PacedProcess):
    """A `dws backup` that makes its requests between the steps, so that each sees a state of the model."""

    def __init__(self, cluster: FaultyCluster, model: Model, target: Path, flags: list[str]) -> None:
        arguments = [paced_requests.__file__, "backup", target, "--json", *flags]
        super().__init__(cluster, arguments, cluster.environment)
        self._cluster, self._model, self._target = cluster, model, target
        self._with_versions = "--without-versions" not in flags
        self._moments: list[Moment] = []

    def proceed(self, step: int, requests: int) -> None:
        """Permit some requests. Stop early before a download, so that the next step can change its page."""
        admin, model = self._cluster.admin, self._model
        state = Model(deepcopy(model.buckets), stolen_key=model.stolen_key)
        state.saved_ids = listed_ids(self._cluster, model, with_older=self._with_versions)
        self._moments.append(Moment(step, state, described([*admin.list("/"), *admin.list(CONFIG_PREFIX)])))
        if self._cluster.is_full:
            self.finish()  # a full disk does not keep removed versions for a backup
        for _ in range(requests if self.event else 0):
            previous = self.event
            self.permit()
            if not self.event or previous != self.event == paced_requests.DOWNLOAD:
                break
        if not self.event:
            self._conclude()

    def _conclude(self) -> None:
        """Check the finished backup, and tell the model which state a restore must bring back."""
        self.finish()
        cluster, model = self._cluster, self._model
        made, _ = json.JSONDecoder().raw_decode(self.output, self.output.index("{"))
        key = RecoveryKey.parse(cluster.environment["DWS_BACKUP_KEY"]) if is_encrypted(self._target) else None
        with open_reader(self._target, key) as archive:
            saved = described(archive.entries(made["backup"]))
        nearest = min(self._moments, key=lambda it: len(it.pages ^ saved))
        differing = sorted({name for name, *_ in nearest.pages ^ saved})
        assert not differing, f"the backup is nearest to step {nearest.step}, but differs in {differing}"
        assert made["one_moment"], "the backup is not reported as a snapshot"
        cluster.command("restore", self._target, "--verify")
        status = json.loads(cluster.command("status", "--json").stdout)
        assert status["backup"]["last_good"]["name"] == made["backup"]
        print(f"    the backup has the state after step {nearest.step}", flush=True)
        model.backup, model.backup_name, cluster.backup = nearest.model, made["backup"], None


def described(pages: Iterable[Record | BackupEntry]) -> Pages:
    """Describe the files, lists of releases and settings. Other pages can change between two steps."""
    return {
        (
            it.name, it.digest.hex() if isinstance(it, Record) else it.digest, it.size, it.content_type,
            it.modified, it.copies, it.expires, frozenset(it.extra.items()),
        )
        for it in pages
        if kind_of(it.name) is Kind.FILE or it.name.endswith(RELEASE_LIST) or it.name.startswith(SETTINGS)
    }  # fmt: skip
