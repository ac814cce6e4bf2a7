"""The names that count as a bundler's, and similar names whose content can change."""

import pytest

from dws.deploy.hashed_assets import is_hashed_asset

HASHED = """
    /assets/index-DiwrgTda.css /assets/index-Bq123aZk.js
    /assets/l-CPF1DZvv.svg /assets/index-CLRna3-A.css /docs/assets/react-jY7NyK-3.js /assets/index-4f3a9c1b.js
    /_next/static/chunks/0cz1d0mv5g_q7.js /_next/static/media/l.287m0mmkkapbd.svg
    /_next/static/chunks/app/[id]/page-0123456789abcdef.js /_app/immutable/nodes/0.CF-PiD_v.js
    /_nuxt/CF-PiD_v.js /_nuxt/entry.aI-KMijL.css /_astro/a.aI-KMijL.css /_astro/hero.CF-PiD_v_Z1x9kQ.webp
"""
OTHERS = """
    /assets/index-DarkMode.css /assets/index-Backup01.js /assets/index-Dark-RTL.css /assets/index-CSS3-fix.css
    /assets/logo-original.png /assets/photo-20240101.jpg /assets/Inter-SemiBold.woff2 /assets/a-XBdCnObl.css
    /assets/a-iPhone15.png /assets/a-IMG_1234.jpg /assets/a-DSC01234.jpg /assets/a-1024x768.png
    /assets/a-en-US-v2.js /assets/a-getIsSsr.js /assets/a-Q1FY24v2.png /assets/a-i18nUtil.js
    /assets/a-IE11-fix.css /assets/a-20240101.js /assets/user-4f3a9c1b.png /assets/yt-dQw4w9WgXcQ.jpg
    /assets/icon-iOS17Pro.png /assets/a-M3Pro-4K.jpg /assets/a-iOS17-XL.png /assets/a-macOS14b.css
    /assets/own/a-B0nP39Vb.js /my-assets/a-B0nP39Vb.js /a-B0nP39Vb.js /assets/a-B0nP39Vb.html
    /assets/a-B0nP39Vb.js.map /_nuxt/builds/latest.json /_nuxt/manifest.js /_app/version.json /_app/env.js
    /_next/static/service-worker/sw.js /_next/static/build/_buildManifest.js /_astro/remote_Z1x9kQ.webp
"""


@pytest.mark.parametrize("path", HASHED.split())
def test_bundler_name_is_recognized(path: str) -> None:
    assert is_hashed_asset(path)


@pytest.mark.parametrize("path", OTHERS.split())
def test_name_whose_content_can_change_is_not_recognized(path: str) -> None:
    assert not is_hashed_asset(path)
