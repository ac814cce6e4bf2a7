"""The services of Apprise that can receive alerts.

Apprise has many more. Some of those run programs or read files on the host, and each has markup of its own.
Before you add a service, read its plugin for both.
"""

import re
from typing import Final, NamedTuple

from dws.doctor.alerts.rendering import Markup, as_chat_html, as_code_block, as_html, as_paragraphs, as_plain


class Service(NamedTuple):
    """How dws uses one plugin of Apprise.

    Attributes:
        plugin: The module below `apprise.plugins`, and the class.
        form: The URL after its scheme. Unless it has `HOST`, the place of the host name may hold a secret.
        title: The markup of the subject, or None if the service has no separate place for it.
    """

    plugin: str
    form: str
    markup: Markup = as_plain
    title: Markup | None = as_plain


_BY_SCHEMES: Final = {
    "mailto mailtos": Service("email:NotifyEmail", "USER:PASSWORD@HOST?from=ADDRESS&to=ADDRESS"),
    "brevo": Service("brevo:NotifyBrevo", "KEY:FROM/TO", as_html),
    "mailgun": Service("mailgun:NotifyMailgun", "USER@HOST/KEY/TO", as_html),
    "postmark": Service("postmark:NotifyPostmark", "KEY:FROM/TO", as_html),
    "resend": Service("resend:NotifyResend", "KEY:FROM/TO", as_html),
    "sendgrid": Service("sendgrid:NotifySendGrid", "KEY:FROM/TO", as_html),
    "slack": Service("slack:NotifySlack", "TOKEN_A/TOKEN_B/TOKEN_C", as_code_block, as_paragraphs),
    "discord": Service("discord:NotifyDiscord", "WEBHOOK_ID/TOKEN", as_code_block, None),
    "tgram telegram": Service("telegram:NotifyTelegram", "BOT_TOKEN/CHAT_ID", as_chat_html, None),
    "matrix matrixs": Service("matrix:NotifyMatrix", "USER:PASSWORD@HOST/#ROOM", as_chat_html, None),
    "workflow workflows": Service("workflows:NotifyWorkflows", "HOST/ID/SIGNATURE", as_paragraphs, None),
    "gchat": Service("google_chat:NotifyGoogleChat", "SPACE/KEY/TOKEN", as_code_block, None),
    "mmost mmosts": Service("mattermost:NotifyMattermost", "HOST/TOKEN", as_code_block, None),
    "rocket rockets": Service("rocketchat:NotifyRocketChat", "TOKEN_A/TOKEN_B@HOST", as_code_block, None),
    "zulip": Service("zulip:NotifyZulip", "BOT@ORGANIZATION/TOKEN/STREAM", as_code_block),
    "signal signals": Service("signal_api:NotifySignalAPI", "HOST/FROM_NUMBER/TO_NUMBER", title=None),
    "ntfy ntfys": Service("ntfy:NotifyNtfy", "HOST/TOPIC"),
    "gotify gotifys": Service("gotify:NotifyGotify", "HOST/TOKEN"),
    "pover": Service("pushover:NotifyPushover", "USER_KEY@TOKEN"),
    "pbul": Service("pushbullet:NotifyPushBullet", "TOKEN"),
    "twilio": Service("twilio:NotifyTwilio", "SID:TOKEN@FROM_NUMBER/TO_NUMBER", title=None),
    "json jsons": Service("custom_json:NotifyJSON", "HOST/PATH"),
}
SERVICES: Final = {scheme: service for schemes, service in _BY_SCHEMES.items() for scheme in schemes.split()}

#: The http(s) URLs that need a service's own format, rather than the JSON of dws.
_WEB_ADDRESSES: Final = {
    "slack": r"hooks\.slack(-gov)?\.com",
    "discord": r"(\w+\.)?discord(app)?\.com",
    "tgram": r"api\.telegram\.org",
    "gchat": r"chat\.googleapis\.com",
    "workflows": r"[\w.-]+\.(api\.powerplatform|logic\.azure|webhook\.office)\.com",
    "ntfys": r"ntfy\.[\w.-]+",
}


def service_scheme(url: str) -> str | None:
    """Return the scheme of the service that `url` belongs to, or None for a plain webhook."""
    scheme, _, rest = url.partition("://")
    if scheme not in ("http", "https"):
        return scheme
    for name, host in _WEB_ADDRESSES.items():
        if re.match(rf"([^/?]*@)?{host}(:\d+)?(/|$)", rest, re.IGNORECASE):
            return name
    return None
