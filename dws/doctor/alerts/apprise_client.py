"""Sends a message through Apprise. Only short-lived processes import this module.

As a program, it checks the URL on its standard input, and prints the reason if it refuses the URL.
"""

import logging
import pkgutil
import re
import smtplib
import sys
import threading
from typing import Final
from urllib.parse import quote, unquote

import requests
from apprise import AppriseAsset, NotifyBase, NotifyFormat, NotifyType, PersistentStoreMode

from dws.doctor.alerts.failures import SILENCE_MAX_S, cause_of, http_failure, without_secrets
from dws.doctor.alerts.messages import Message, Outcome
from dws.doctor.alerts.rendering import (
    CHAT_MAX_BYTES,
    SERVICES,
    Service,
    as_chat_html,
    as_html,
    service_scheme,
    subject_of,
    text_of,
)
from dws.errors import ConfigError

#: The options that neither name a file nor change the markup, retries or storage. All others are refused,
#: because a later Apprise may add an option that reads files.
_OPTIONS: Final = frozenset(
    """
    api-version apikey auth avatar_url bcc botname cc channel channels click discovery email expire flags
    footer from hsreq icon_url id interval key method mode msgtype name pa ping powerautomate priority
    region reply route routeid sid sig silent smtp sound team thread to token topic
    ver verify webhook workspace xtags
    """.split()  # noqa: SIM905
)
#: The options that plugins accept without declaring them.
_UNDECLARED: Final = {
    "email": ("user", "pass", "password", "name"), "ntfy": ("user", "pass", "password", "tags"),
    "workflows": ("sp", "sv"), "google_chat": ("threadkey",),
}  # fmt: skip
_MAIL_MAX_BYTES: Final = 30_000
_REPLY_MAX_CHARS: Final = 2000
_ESCAPE_ADVICE: Final = "percent-encode these in a password: %2F for /, %3F for ?, %23 for # and %25 for %"


class _Attempt(threading.local):
    """What happened on this thread. A plugin itself reports only True or False."""

    warning = ""
    error: BaseException | None = None
    response: requests.Response | None = None
    reply = ""


_attempt: Final = _Attempt()


class _LogReader(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        # Plugins log while they handle an exception, and then drop it.
        if isinstance(error := sys.exception(), OSError):
            _attempt.error = error
        # A deprecated option still works. Apprise logs it at a level of its own.
        if record.levelno in (logging.WARNING, logging.ERROR) and not _attempt.warning:
            _attempt.warning = record.getMessage()


def _keep_response(response: requests.Response, **_: object) -> None:
    _attempt.response, _attempt.error = response, None
    # A streamed body can be read only once. Reading `text` here caches the body for the plugin too.
    _attempt.reply = response.text[:_REPLY_MAX_CHARS]


def _observe() -> None:
    """Record the plugins' logs and HTTP responses in `_attempt`, and keep the logs out of the output."""
    log = logging.getLogger("apprise")
    log.handlers, log.propagate = [_LogReader()], False
    log.setLevel(logging.DEBUG)
    # Plugins make their own sessions. Those must also not send the passwords in the host's ~/.netrc.
    vars(requests.sessions).update(
        default_hooks=lambda: {"response": [_keep_response]}, get_netrc_auth=lambda _: None
    )
    vars(_attempt).clear()


def notify(url: str, message: Message) -> Outcome:
    """Deliver `message`. The URL is checked again, because a client may have stored any URL."""
    try:
        service, plugin = _load(url)
    except ConfigError as error:
        return Outcome(str(error))
    is_mail = service.markup is as_html or service is SERVICES["mailto"]
    body = text_of(
        message, service.markup, min(plugin.body_maxlen, _MAIL_MAX_BYTES if is_mail else CHAT_MAX_BYTES)
    )
    kinds = {"resolved": NotifyType.SUCCESS, "test": NotifyType.INFO}
    is_sent = plugin.notify(
        body=body,
        title=service.title(subject_of(message))[: plugin.title_maxlen] if service.title else "",
        notify_type=kinds.get(message.event, NotifyType.FAILURE),
        body_format=_format_of(service),
        body_passthrough=False,
    )
    return Outcome() if is_sent else _failure(url)


def _format_of(service: Service) -> NotifyFormat:
    """Return the format in which Apprise leaves the body as it is. It would rewrite Markdown."""
    return NotifyFormat.HTML if service.markup in (as_html, as_chat_html) else NotifyFormat.TEXT


def _load(url: str) -> tuple[Service, NotifyBase]:
    """Load only the plugin that `url` needs; Apprise's own loader imports all of them. Raises ConfigError."""
    _observe()
    scheme = service_scheme(url)
    if scheme is None or scheme not in SERVICES:
        raise ConfigError(f"alerts cannot go to this kind of URL; use http, https, {', '.join(SERVICES)}")
    service = SERVICES[scheme]
    kind = pkgutil.resolve_name(f"apprise.plugins.{service.plugin}")
    url = _with_escaped_login(_apprise_form(url, scheme))
    asset = AppriseAsset(
        app_id="dws", app_desc="dws", app_url="", image_url_mask="", image_url_logo="", image_path_mask=False,
        http_redirects=False, allow_templates=False, storage_mode=PersistentStoreMode.MEMORY,
    )  # fmt: skip
    try:
        settings = kind.parse_native_url(url) if url.startswith("http") else kind.parse_url(url)
        if settings:
            _check_options(service, kind, settings["qsd"])
            settings |= {"asset": asset, "cto": SILENCE_MAX_S, "rto": SILENCE_MAX_S}
            plugin = _plugin(service, kind, settings)
            # A plugin only warns of an invalid recipient, and leaves it out.
            if not _attempt.warning:
                return service, plugin
    except LookupError:
        _attempt.warning = "a part is missing"
    except (TypeError, ValueError, AttributeError) as error:
        _attempt.warning = _attempt.warning or str(error)
    reason = f" ({without_secrets(_attempt.warning, url).rstrip('.')})" if _attempt.warning else ""
    raise ConfigError(f"the URL is not valid{reason}; write {scheme}://{service.form}, and {_ESCAPE_ADVICE}")


def _plugin(service: Service, kind: type[NotifyBase], settings: dict[str, object]) -> NotifyBase:
    """Create the plugin, without those defaults of Apprise that are unsafe or cannot work here."""
    is_mail = service is SERVICES["mailto"]
    if is_mail and settings["port"] == 465:
        settings.setdefault("secure_mode", "ssl")  # otherwise both sides wait for the other
    if service is SERVICES["matrix"]:
        settings["e2ee"] = False  # it needs keys that last longer than this process
    if service is SERVICES["discord"]:
        settings["format"] = "text"  # in a thread, the default is an embed
    plugin = kind(**settings)
    parsed = vars(plugin)
    if is_mail and not parsed["smtp_host"]:
        raise ValueError("the mail server is missing")
    if is_mail and plugin.password and not f"{plugin.user}{plugin.password}".isascii():
        raise ConfigError("the user and password for mail must be ASCII; create an app password for dws")
    if is_mail and plugin.password and not plugin.secure and "secure_mode" not in settings:
        if parsed["smtp_host"] not in ("localhost", "127.0.0.1"):
            raise ConfigError(
                "mailto:// sends the password unencrypted; use mailtos://, or add mode=insecure"
            )
    # Without a chat, Apprise would write to whoever wrote to the bot first.
    if service is SERVICES["tgram"] and not parsed["targets"]:
        raise ValueError("the chat is missing")
    if service is SERVICES["ntfy"] and not parsed["topics"]:
        raise ValueError("the topic is missing")
    return plugin


def _apprise_form(url: str, scheme: str) -> str:
    """Rewrite the URLs that services show to their users, where Apprise would not understand them."""
    if scheme == "discord":
        url = re.sub(r"^https?://[^/]+/api(/v\d+)?/webhooks/", "discord://", url)
        return url.replace("thread_id=", "thread=")
    if scheme == "ntfys" and re.match("https?://[^/]+/[^?]", url):
        return url.replace("http", "ntfy", 1)
    return url.replace("/#", "/%23")


def _with_escaped_login(url: str) -> str:
    """Escape the USER:PASSWORD of a URL, which Apprise would cut at its first @ or its second colon."""
    found = re.fullmatch(r"((?:mailto|matrix|ntfy|json|signal|rocket)s?://)([^/?#]*)(.*)", url)
    if not found:
        return url
    start, authority, rest = found.groups()
    login, at, address = authority.rpartition("@")
    is_cut = not re.fullmatch(r"(\[.*\]|[^:]*)(:\d*)?", address) or re.match(r"#[^?]*@", rest)
    # The tokens of Rocket.Chat contain a slash, which its plugin expects.
    if is_cut and not start.startswith("rocket"):
        raise ConfigError(f"the URL has no valid host; write USER:PASSWORD@HOST, and {_ESCAPE_ADVICE}")
    if not unquote(login, errors="surrogateescape").isprintable():
        raise ConfigError("a % in the URL's user or password starts an invalid escape; write %25 for %")
    # A user of Matrix, such as @ann:example.org, has a colon of its own.
    login = re.sub(r"^(@[^:]+):(?=[\w-]+\.[\w.-]+:)", r"\1%3A", login)
    return start + ":".join(quote(part, safe="%") for part in login.split(":", 1)) + at + address + rest


def _check_options(service: Service, kind: type[NotifyBase], options: dict[str, str]) -> None:
    allowed = {*(_OPTIONS & set(kind.template_args)), *_UNDECLARED.get(service.plugin.partition(":")[0], ())}
    if service is SERVICES["matrix"]:
        allowed.remove("mode")  # each webhook mode has other markup
    for name, value in options.items():
        if not unquote(name + value).isprintable():
            raise ConfigError("an option of the URL contains a control character; remove it")
        is_header = service is SERVICES["json"] and name.startswith("+")
        if name not in allowed and not is_header and (name, value) != ("format", _format_of(service).value):
            # An unknown name may be the rest of a password that contains a question mark.
            if "@" in name:
                raise ValueError("a question mark precedes the host")
            which = f"the option {name}" if name in kind.template_args else "one of the URL's options"
            raise ConfigError(
                f"{which} cannot be used for alerts; this service takes {', '.join(sorted(allowed))}"
            )


def _failure(url: str) -> Outcome:
    match error := _attempt.error:
        case smtplib.SMTPResponseException():
            return _mail_failure(error.smtp_code, error.smtp_error, url)
        case smtplib.SMTPRecipientsRefused():
            return _mail_failure(*next(iter(error.recipients.values())), url)
        case smtplib.SMTPException() if error.__context__ is None:
            return Outcome(f"the mail server cannot be used: {without_secrets(str(error), url)}")
        case OSError():
            return Outcome(cause_of(error))
    if (response := _attempt.response) is not None:
        # Slack answers with one word such as channel_not_found, or with status 200 and an error in JSON.
        found = re.search(r'(?:"(?:error|description|message)":\s*"|^(?=\w+_\w+$))([^"]+)', _attempt.reply)
        if found or response.status_code >= 300:
            detail = without_secrets(found[1], url) if found else ""
            return http_failure(response.status_code, response.headers.get("Retry-After", ""), detail)
    return Outcome(without_secrets(_attempt.warning, url) or "the service did not accept the message")


def _mail_failure(code: int, reply: bytes | str, url: str) -> Outcome:
    text = reply if isinstance(reply, str) else reply.decode(errors="replace")
    return Outcome(f"the mail server answered {code} {without_secrets(text, url)}")


if __name__ == "__main__":
    try:
        _load(sys.stdin.buffer.read().decode())
    except ConfigError as refusal:
        sys.stdout.buffer.write(str(refusal).encode())
        sys.exit(1)
