"""Takes the README's screenshot of the console: `python -m pytest tests/web/console/readme_picture.py`.

It deploys a generated site to a real cluster and sends real requests to it. To fit a month into a few
minutes, all processes run on a clock that starts in the past and jumps forward a day at a time.
It needs pngquant to make the file small.
"""

import os
import random
import runpy
import subprocess
import time
from contextlib import closing
from pathlib import Path

from dws.protocol.traffic import DAY_S, DAYS
from loadgen.bench.self_signed import self_signed
from tests.support.chromium import start
from tests.support.launcher.launch import launch
from tests.support.waiting import until
from tests.web.console.api_client import Api, deploy_body
from tests.web.console.browser import Console
from tests.web.sites.protocols import connect

PICTURE = Path(__file__).parents[3] / "docs" / "images" / "console.png"
SITE, HOST = "/bakery/", "www.bakery.example"
#: By the number of days ago: the message, the number of recipes, and whether it is a preview.
RELEASES = {
    30: ("Launch the new design", 138, False),
    16: ("Add the seasonal recipes", 154, False),
    5: ("Update prices and opening hours", 155, False),
    1: ("Order form for cakes", 159, True),
}
CLOCK = """
import mmap, time
with open(__file__ + ".offset", "r+b") as file:
    offset_s = memoryview(mmap.mmap(file.fileno(), 8)).cast("d")
time.time = lambda real=time.time, offset_s=offset_s: real() + offset_s[0]
"""


def shared_clock(directory):
    """Return a one-element array with the clock offset of this process and of those that it starts."""
    (directory / "sitecustomize.py").write_text(CLOCK)
    (directory / "sitecustomize.py.offset").write_bytes(bytes(8))
    os.environ["PYTHONPATH"] = str(directory)
    return runpy.run_path(str(directory / "sitecustomize.py"))["offset_s"]


def site_files(message, recipes):
    chance, files = random.Random(1), {"/index.html": f"<h1>Bakery</h1><p>{message}".encode()}
    for number in range(recipes):
        files[f"/recipes/{number}.html"] = b"<p>Knead for %d minutes." % number * 300
        files[f"/photos/{number}.jpg"] = chance.randbytes(chance.randrange(40_000, 160_000))
        files[f"/photos/{number}-small.jpg"] = chance.randbytes(chance.randrange(6_000, 18_000))
    return files


def visit(cluster, client, paths):
    def today():
        return client.site_traffic(SITE).days[-1].requests

    with closing(connect(cluster.gateway)) as connection:
        for path in paths:
            connection.request("GET", path, headers={"Host": HOST})
            connection.getresponse().read()
    until(lambda: today() == len(paths), "all requests are counted")


def live_a_month(cluster, client, offset_s):
    client.create_bucket(SITE[1:-1])
    client.add_domain(HOST, to=SITE)
    client.add_domain(HOST.removeprefix("www."), redirect_to=f"https://{HOST}")
    client.add_domain("*.preview.example", previews=True)
    api, chance = Api(cluster.console, client.create_access_key("ci", deploy=[SITE]).token), random.Random(1)
    midnight, paths = time.time() // DAY_S * DAY_S, []
    for day, days_ago in enumerate(reversed(range(DAYS))):
        office_hours = midnight + (day + 1) * DAY_S + chance.uniform(9, 17) * 3600
        offset_s[0] = offset_s[0] + office_hours - time.time() if days_ago else 0
        time.sleep(1)  # the web servers read the clock once per heartbeat
        if days_ago in RELEASES:
            message, recipes, is_preview = RELEASES[days_ago]
            files = site_files(message, recipes)
            api.ok("POST", "deploys", deploy_body(files), site=SITE, message=message, preview=int(is_preview))
            paths = paths or list(files)
        weekend = 1.5 if time.gmtime(time.time()).tm_wday >= 5 else 1
        requests = int((500 + 20 * day) * weekend * chance.uniform(0.85, 1.15))
        visit(cluster, client, chance.choices(paths, k=requests))


def test_take_the_picture(tmp_path):
    offset_s = shared_clock(tmp_path)
    offset_s[0] = -DAYS * DAY_S
    with launch(tmp_path / "data") as cluster, cluster.client() as client:
        live_a_month(cluster, client, offset_s)
        for domain in client.domains():
            client.attach_certificate(domain.host, *self_signed(tmp_path / domain.host, domain.host))
        with start(tmp_path / "profile", {}) as driver:
            console = Console(driver, cluster.console, tmp_path)
            console.window(1200)
            console.sign_in(client.create_access_key("admin", admin=True))
            console.go("sites", site=SITE)
            console.window(1200, height=console.script("return document.documentElement.scrollHeight"))
            assert driver.save_screenshot(str(PICTURE))
    subprocess.run(["pngquant", "--force", "--ext", ".png", "--nofs", PICTURE], check=True)
