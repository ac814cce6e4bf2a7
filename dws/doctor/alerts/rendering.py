r"""Turns a message into a subject, a text and JSON, in the markup of each service that can receive alerts.

Findings contain names of files, which anyone who can upload may choose. All text is therefore untrusted:
a line break in it is shown as `\n`, and each kind of markup has a function that keeps it from being parsed.

Apprise has many more services than `SERVICES`. Some of those run programs or read files on the host, and each
has markup of its own. Before you add a service, read its plugin for both.
"""

import html
import re
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Final, NamedTuple

import msgspec

from dws.doctor.alerts.messages import Alert, Message
from dws.primitives.printable import printable

Markup = Callable[[str], str]

_SUBJECT_MAX_BYTES: Final = 150
_NAME_MAX_BYTES: Final = 60
_LISTED_MAX: Final = 20
#: The lengths that are tried for a finding's text and remedy, until the first finding fits.
_LINE_LIMITS_BYTES: Final = (2000, 800, 350, 150)
#: Chats and push services accept this much.
CHAT_MAX_BYTES: Final = 3500

_BREAK: Final = "\N{ZERO WIDTH SPACE}"
_FULL_WIDTH_OFFSET: Final = 0xFEE0
_WITHOUT_ALERTS: Final = {"test": "This is a test. Alerts will arrive here.", "heartbeat": "All is well."}


def as_plain(text: str) -> str:
    return text


def as_html(text: str) -> str:
    return f"<pre>{html.escape(text, quote=False)}</pre>"


def as_chat_html(text: str) -> str:
    return as_html(_without_mentions(text))


def as_code_block(text: str) -> str:
    """Return a Markdown code block. Slack and Google Chat parse `<…>` even there."""
    return f"```\n{_widened('``+|<', _without_mentions(text))}\n```"


def as_paragraphs(text: str) -> str:
    """Return text for Teams, whose Markdown has neither code blocks nor reliable escapes."""
    markup = r"[*~`\[\]<{\\]|&(?=#?\w+;)|(?<![^\W_])_|_(?![^\W_])"
    return re.sub("\n+", "\n\n", _widened(markup, _without_mentions(text)))


def _without_mentions(text: str) -> str:
    """Break mentions and bare links, which some chats look for even in code."""
    return re.sub(r"(?i)@|https?:(?=//)|\bwww(?=\.)", rf"\g<0>{_BREAK}", text)


def _widened(pattern: str, text: str) -> str:
    """Replace the matching ASCII characters with their full-width forms, which mean nothing in markup."""
    return re.sub(pattern, lambda found: "".join(chr(ord(c) + _FULL_WIDTH_OFFSET) for c in found[0]), text)


def subject_of(message: Message) -> str:
    """Return one line with the cluster and the most important alert."""
    entries = _entries(message)
    start = f"dws {_line(message.cluster, _NAME_MAX_BYTES)}: "
    alike = len(message.new or message.resolved or message.ongoing)
    end = f" (and {alike - 1} more)" if alike > 1 else ""
    point = _headline(*entries[0]) if entries else _WITHOUT_ALERTS.get(message.event, "")
    subject = start + _line(point, _SUBJECT_MAX_BYTES - len(start.encode()) - len(end)) + end
    # In a mail header, "=?" starts an encoded word, which can hold any character.
    return subject.replace("=?", "= ?")


def text_of(message: Message, markup: Markup, max_bytes: int) -> str:
    """Return as many alerts as fit in `max_bytes`, and count the rest. An SMS gets only the subject."""
    entries = _entries(message)
    host, cluster = _line(message.host, _NAME_MAX_BYTES), _line(message.cluster, _NAME_MAX_BYTES)
    footer = f"Sent by {host} of the dws cluster {cluster} at {_time(message.at)}."
    if not entries:
        return markup(f"{_WITHOUT_ALERTS.get(message.event, '')}\n\n{footer}")
    for line_bytes in _LINE_LIMITS_BYTES:
        paragraphs, fitting = [], ""
        for label, alert in entries[:_LISTED_MAX]:
            paragraphs.append(_paragraph(label, alert, line_bytes))
            left_out = len(entries) - len(paragraphs)
            rest = [f"And {left_out} more. To see all problems, run: dws doctor"] if left_out else []
            text = markup("\n\n".join([*paragraphs, *rest, footer]))
            if len(text.encode()) > max_bytes:
                break
            fitting = text
        if fitting:
            return fitting
    return markup(subject_of(message))


def json_of(message: Message) -> bytes:
    """Return a webhook's body. Self-hosted chats such as Mattermost show its field `text` as Markdown."""
    rendered = {"subject": subject_of(message), "text": text_of(message, as_code_block, CHAT_MAX_BYTES)}
    return msgspec.json.encode(msgspec.structs.asdict(message) | rendered)


def _entries(message: Message) -> list[tuple[str, Alert]]:
    groups = {"Problem": message.new, "Resolved": message.resolved, "Still a problem": message.ongoing}
    return [(label, alert) for label, alerts in groups.items() for alert in alerts]


def _headline(label: str, alert: Alert) -> str:
    where = "" if alert.text.startswith(alert.where) else f"{_line(alert.where, _NAME_MAX_BYTES)}: "
    return f"{label}: {where}{alert.text}"


def _paragraph(label: str, alert: Alert, line_bytes: int) -> str:
    lines = [_line(_headline(label, alert), line_bytes)]
    if alert.next and label != "Resolved":
        remedy = printable(alert.next)
        # A shortened command could act on the wrong files.
        lines.append(f"What to do: {remedy if len(remedy.encode()) <= line_bytes else 'dws doctor'}")
    return "\n".join([*lines, f"First seen: {_time(alert.since)} ({alert.code})"])


def _line(text: str, max_bytes: int) -> str:
    """Return `text` on one line. A long text loses its middle, because the verb may follow a long name."""
    encoded = printable(text).encode()
    if len(encoded) > max_bytes:
        third = (max_bytes - 3) // 3
        encoded = encoded[: 2 * third] + b"..." + encoded[-third:]
    return encoded.decode(errors="ignore")


def _time(at: float) -> str:
    return f"{datetime.fromtimestamp(at, UTC):%Y-%m-%d %H:%M} UTC"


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
