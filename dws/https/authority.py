"""The requests to a certificate authority (RFC 8555), made with certbot's `acme` library.

All calls block, so gateways run them in a thread. Importing this module is slow.
"""

import time
from collections.abc import Callable
from email.utils import parsedate_to_datetime
from pathlib import Path
from typing import Final, cast

import requests
from acme import challenges, crypto_util, errors, messages
from acme.client import ClientNetwork, ClientV2
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from josepy.errors import Error as JoseError
from josepy.jwa import ES256
from josepy.jwk import JWKEC

import dws
from dws.https.issuance import OrderFailed, Progress, Stage, Step

_TIMEOUT_S: Final = 30
#: The ACME error types that say nothing about the order itself.
_TEMPORARY: Final = ("rateLimited", "serverInternal", "badNonce", "orderNotReady")


def new_private_key() -> str:
    """Return a random P-256 key in PEM form, for an account or a certificate."""
    key = ec.generate_private_key(ec.SECP256R1())
    pem, pkcs8 = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    return key.private_bytes(pem, pkcs8, serialization.NoEncryption()).decode()


class Authority:
    """A session with a certificate authority, for one thread at a time. It connects on first use.

    Args:
        directory: The URL of the authority's ACME directory.
        trusted_roots: A PEM file with the roots for the authority's own HTTPS, instead of the public ones.
        account_key: The account's PEM private key. The account is registered if the authority lacks it.
    """

    def __init__(self, directory: str, email: str, trusted_roots: Path | None, account_key: str) -> None:
        self._directory = directory
        self._email = email
        self._key = JWKEC(key=serialization.load_pem_private_key(account_key.encode(), None))
        # The library passes this value on to `requests`, which also accepts a path.
        verify = cast(bool, str(trusted_roots) if trusted_roots else True)
        self._network = ClientNetwork(
            self._key, alg=ES256, verify_ssl=verify, user_agent=f"dws/{dws.__version__}",
            timeout=_TIMEOUT_S,
        )  # fmt: skip
        # The library's exceptions lack the status and the Retry-After header.
        self._network.session.hooks["response"].append(self._note_response)
        self._status = 0
        self._retry_after_s = 0.0
        self._client: ClientV2 | None = None

    def close(self) -> None:
        self._network.session.close()

    def ask(self, step: Step, host: str, url: str, key: str) -> Progress:
        """Take one step of the order at `url`, for a certificate with the PEM `key`. Raises OrderFailed."""
        self._status, self._retry_after_s = 0, 0.0
        try:
            client = self._client = self._client or self._log_in()
            if step is Step.PLACE:
                url = client.new_order(_signing_request(host, key)).uri
            elif step is Step.VALIDATE:
                challenge = _http_challenge(self._authorization(self._order(url)))
                if challenge.status == messages.STATUS_PENDING:
                    client.answer_challenge(challenge, challenge.chall.response(self._key))
            elif step is Step.FINALIZE:
                request = _signing_request(host, key)
                client.begin_finalization(messages.OrderResource(body=self._order(url), csr_pem=request))
            return self._progress(url, has_asked=step is Step.VALIDATE)
        except messages.Error as error:
            raise self._rejection(error) from None
        except OSError as error:  # all errors of `requests` are among these
            text = f"cannot reach the authority at {self._directory}: {_root_cause(error)}"
            raise OrderFailed("unreachable", text, is_temporary=True) from None
        except (errors.Error, JoseError, ValueError, KeyError, TypeError, IndexError) as error:
            detail = f"HTTP status {self._status}" if self._status >= 400 else repr(error)
            text = f"unexpected response from {self._directory}: {detail}"
            raise OrderFailed("badResponse", text, self._is_outage(), self._retry_after_s) from None

    def _log_in(self) -> ClientV2:
        client = ClientV2(ClientV2.get_directory(self._directory, self._network), self._network)
        wanted = messages.NewRegistration.from_data(email=self._email, terms_of_service_agreed=True)
        try:
            client.new_account(wanted)
        except errors.ConflictError as exists:
            body = messages.Registration.from_data(email=self._email)
            account = client.query_registration(messages.RegistrationResource(uri=exists.location, body=body))
            # Let's Encrypt does not keep the address, so an empty list is no reason for an update.
            if account.body.emails and account.body.emails != body.emails:
                client.update_registration(account, body)
        return client

    def _progress(self, url: str, has_asked: bool) -> Progress:
        order = self._order(url)
        if order.status == messages.STATUS_VALID and order.certificate:
            return Progress(url, Stage.ISSUED, chain=self._fetch(order.certificate).text)
        if order.status == messages.STATUS_READY:
            return Progress(url, Stage.READY)
        if order.status == messages.STATUS_PROCESSING:
            return Progress(url, Stage.WAITING, retry_after_s=self._retry_after_s)
        authorization = self._authorization(order)
        if order.status == messages.STATUS_INVALID:
            problems = [*(each.error for each in authorization.challenges), order.error]
            if problem := next(filter(None, problems), None):
                raise OrderFailed(_kind_of(problem), f"the authority reports: {problem.detail}")
            raise OrderFailed("invalidOrder", "the order has expired or was rejected without a reason")
        if authorization.status == messages.STATUS_PENDING and not has_asked:
            challenge = _http_challenge(authorization)
            if challenge.status == messages.STATUS_PENDING:
                return Progress(url, Stage.CHALLENGE, challenge.chall.validation(self._key))
        return Progress(url, Stage.WAITING, retry_after_s=self._retry_after_s)

    def _order(self, url: str) -> messages.Order:
        return cast(messages.Order, messages.Order.from_json(self._fetch(url).json()))

    def _authorization(self, order: messages.Order) -> messages.Authorization:
        """Return the authorization of an order, which has only one because it is for one name."""
        reply = self._fetch(order.authorizations[0]).json()
        return cast(messages.Authorization, messages.Authorization.from_json(reply))

    def _fetch(self, url: str) -> requests.Response:
        """Read a resource. The library has no public call for an order that another process has placed."""
        assert self._client is not None
        post: Callable[..., requests.Response] = self._network.post
        return post(url, None, new_nonce_url=self._client.directory["newNonce"])

    def _note_response(self, response: requests.Response, **_: object) -> None:
        self._status = response.status_code
        self._retry_after_s = retry_after_s(response.headers.get("retry-after", ""), time.time())

    def _is_outage(self) -> bool:
        return self._status == 429 or self._status >= 500

    def _rejection(self, error: messages.Error) -> OrderFailed:
        kind = _kind_of(error)
        text = f"the authority reports: {error.detail or kind}"
        return OrderFailed(kind, text, kind in _TEMPORARY or self._is_outage(), self._retry_after_s)


def retry_after_s(header: str, now: float) -> float:
    """Return the delay in a Retry-After header, which has seconds or a date. It is 0 if there is none."""
    try:
        is_seconds = header.strip().isdecimal()
        return float(header) if is_seconds else max(0.0, parsedate_to_datetime(header).timestamp() - now)
    except (ValueError, OverflowError):
        return 0.0


def _signing_request(host: str, key: str) -> bytes:
    return crypto_util.make_csr(key.encode(), [host])


def _http_challenge(authorization: messages.Authorization) -> messages.ChallengeBody:
    for challenge in authorization.challenges:
        if isinstance(challenge.chall, challenges.HTTP01):
            return challenge
    raise OrderFailed("noChallenge", "the authority offers no HTTP-01 challenge for this name")


def _kind_of(error: messages.Error) -> str:
    return error.typ.rpartition(":")[2]


def _root_cause(error: BaseException) -> BaseException:
    """Return the first exception in a chain, such as "Connection refused", without those that wrap it."""
    while (cause := error.__cause__ or error.__context__) is not None:
        error = cause
    return error
