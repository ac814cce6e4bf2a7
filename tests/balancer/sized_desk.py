"""A balancer whose web servers have disks of a fixed size, which fill as pages are stored."""

from itertools import count

from msgspec.structs import replace

from dws.doctor.rules.cluster import Observations, examine
from dws.protocol.messages import Error, Status
from dws.tenancy.records import Bucket
from tests.balancer.desk import Desk, page, record
from tests.tenancy.test_config import stored


class SizedDesk(Desk):
    """`sizes` has the disk size of each server. The first letter of a server's name is its host."""

    def __init__(self, sizes, **options):
        super().__init__(**options)
        self.sizes, self.numbers = {}, count(1)
        for name, size_bytes in sizes.items():
            self.add(name, size_bytes)

    def add(self, name, size_bytes):
        self.sizes[name] = size_bytes
        self.hello(self.join(name, host=name[0]))
        self.wait(0.1)

    def beat(self, figure, **changed):
        figure.bytes_free = self.sizes[figure.name] - figure.bytes_stored
        assert figure.bytes_free >= 0
        super().beat(figure, **changed)

    def keep_history(self):
        made = stored(Bucket("/", created_at=self.now + self.wall_offset_s, history_s=86_400))
        assert not self._write(replace(page(made.name, b""), packed_extra=made.packed_extra), made)

    def upload(self, name, size_bytes, known=True, copies=0):
        """Store a page where the balancer says. Return the text of the refusal, or ""."""
        data = next(self.numbers).to_bytes(size_bytes, "big")
        return self._write(page(name, data, known=known), replace(record(name, 0, data), copies=copies))

    def _write(self, put, made):
        answer = self.reserve(number := next(self.numbers), put, copies=made.copies)
        if not isinstance(answer, Error):
            self.store_on(self.figure(answer.primary.number), replace(made, version=answer.version))
            self.work(0.2)
            self.fsync()
            answer = self.outcome(number)
        return answer.text

    def findings(self):
        status = self.get(Status())
        return [it.code for it in examine(Observations(status, status, keyed=True))]
