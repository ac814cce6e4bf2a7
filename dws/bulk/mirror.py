"""The plan of `dws put --delete`, which makes the pages under a prefix mirror a local directory.

A page is removed only if it still has the version that it had during the comparison, so pages that other
clients store in the meantime are kept.
"""

from collections.abc import Callable, Mapping, Sequence

from dws.access.exposure import Stage
from dws.access.readers import Reach
from dws.bulk.edits import Remove, usual_stage
from dws.bulk.plan import EditPlan, Stages
from dws.bulk.record import BulkChange
from dws.bulk.review import NewGuards, Review
from dws.protocol.messages import Record
from dws.sdk.calls import ClientCalls


class Mirror(EditPlan):
    """An upload, and the removal of the `surplus` pages. They go last, unless the upload would expose them.

    Args:
        rules: The content of the uploaded files that can protect others.
        upload: Stores the files, which an upload orders and batches by itself.
    """

    is_large = True

    def __init__(
        self,
        change: BulkChange,
        surplus: Sequence[Record],
        rules: Mapping[str, bytes],
        upload: Callable[[], None],
    ) -> None:
        super().__init__(change)
        self._surplus, self._rules, self._upload = surplus, rules, upload

    async def stages(self, client: ClientCalls) -> Stages:
        exposed = set[str]()
        if self._rules and self._surplus:
            review = await Review.start(client, NewGuards(uploaded=self._rules), Reach.LIMITED)
            exposed = {it.name async for it in review.pages((it.name, it.name) for it in self._surplus)}
        for page in self._surplus:
            stage = max(Stage.MOVED_PAGES, usual_stage(page.name, is_removal=True))
            self.edits.add(
                Remove(page.name, page.version), Stage.OLD_PAGES if page.name in exposed else stage
            )
        self.edits.join_if_atomic(Stage.MOVED_PAGES, Stage.OLD_GUARDS)
        for stage in Stage:
            if stage is Stage.NEW_GUARDS:
                self._upload()
            yield self.edits.batches(stage)
