"""nginx in front of a gateway, configured as the documentation says."""

import re
from pathlib import Path

from loadgen.bench.peers import Nginx
from tests.support.launcher.supervised import ROOT
from tests.web.sites.certificates import made


class Front(Nginx):
    """With HTTPS, and the locations that the documents give."""

    def __init__(self, directory: Path, gateway: str) -> None:
        directory.mkdir()
        self.certificate = made(directory) / "one.pem"
        both = directory / "both.pem"
        both.write_bytes(self.certificate.read_bytes() + (directory / "one.key").read_bytes())
        super().__init__(directory, directory, both)
        text = (ROOT / "docs/operations/reverse-proxy.md").read_text("utf-8")
        locations, _for_s3 = re.findall(r"^    location .*?(?=^\})", text, re.M | re.S)
        self._passes_on += locations.replace("http://127.0.0.1:8080", gateway)
