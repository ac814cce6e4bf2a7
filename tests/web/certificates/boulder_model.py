"""A test authority that differs from pebble as Boulder, the server of Let's Encrypt, does.

The behaviour follows `wfe2/wfe.go`, `ra/ra.go` and `docs/` of letsencrypt/boulder at commit 2d00c8e27:

- A challenge stays `pending` while several validators fetch it, and a second request for it gets status 409.
- Unfinished orders are reused, and signing takes time.
- Reads go to a replica that lags. Here, the first read of every resource after a write is stale.
- An account keeps no contact address, and can be deactivated.
- A name gets five failed validations. A paused name gets a long link instead of an order.
- There are renewal hints, and an order may name the certificate that it replaces.

Signatures and nonces are left to pebble. Valid authorizations are reused only on request, so that tests can
interrupt every step of a renewal.
"""

import json
import secrets
import threading
import time
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from http.client import HTTPException

from cryptography import x509
from josepy import JWK, decode_b64jose, encode_b64jose

from tests.support.acme_server import CHALLENGE, DOWNLOAD, FINALIZE, NEW_ACCOUNT, NEW_ORDER, AcmeServer
from tests.web.certificates.gateways import visit
from tests.web.certificates.issuing import Issued

ORDER, AUTHORIZATION, HINT = "/order/", "/authorization/", "/hint/"
UNPAUSE_LINK = f"https://portal.example/sfe/v1/unpause?jwt={'e' * 400}.signature"
LATENCY_S = 0.03
#: Each validator fetches the challenge this long after the previous one.
VALIDATOR_DELAYS_S = (0.1, 0.4, 0.7)


class Refusal(Exception):
    def __init__(self, status, kind, detail, headers=None):
        self.document = {"type": f"urn:ietf:params:acme:error:{kind}", "detail": detail}
        self.reply = status, headers or {}, self.document


@dataclass
class Order:
    number: int
    account: str
    host: str
    token: str
    replaces: "Order | None"
    status: str = "pending"
    is_validating: bool = False
    error: dict | None = None
    certificate: Issued | None = None
    is_revoked: bool = False


class BoulderModel(AcmeServer):
    """A running authority.

    Attributes:
        accounts: The status of each account, by its key's thumbprint.
        paused: The names for which orders are refused.
        conflicts: The number of repeated requests for a validation.
    """

    def __init__(self, directory, stack, lifetime_s=90 * 86_400):
        self._threads = []
        stack.callback(lambda: [thread.join() for thread in self._threads])
        super().__init__(directory, stack)
        self.accounts, self.orders, self.paused, self.conflicts = {}, [], set(), 0
        self.reuses_authorizations = False
        root = Issued("Model Root")
        self.root.write_text(root.pem)
        self._issuer, self._lifetime_s = Issued("Model Issuer", root), lifetime_s
        self._url = self.directory.removesuffix("/dir")
        self._addresses, self._replica, self._lock = {}, {}, threading.Lock()

    def point(self, host, address):
        self._addresses[host] = address

    def respond(self, method, path, headers, body):
        time.sleep(LATENCY_S)
        try:
            with self._lock:
                status, fields, reply = self._post(path, json.loads(body)) if body else self._get(path)
        except Refusal as refusal:
            status, fields, reply = refusal.reply
        content = reply if isinstance(reply, str) else json.dumps(reply)
        return status, {"Replay-Nonce": secrets.token_urlsafe(), **fields}, content.encode()

    def _get(self, path):
        if path == "/nonce":
            return 200, {}, ""
        if path.startswith(HINT):
            return 200, {"Retry-After": "21600"}, self._hint(self._issued(path.removeprefix(HINT)))
        paths = {"newNonce": "/nonce", "newAccount": NEW_ACCOUNT, "newOrder": NEW_ORDER, "renewalInfo": HINT}
        return 200, {}, {name: self._url + it.rstrip("/") for name, it in paths.items()}

    def _post(self, path, message):
        header, payload = (json.loads(decode_b64jose(message[it]) or "{}") for it in ("protected", "payload"))
        if path == NEW_ACCOUNT:
            account = encode_b64jose(JWK.from_json(header["jwk"]).thumbprint())
            status = 200 if account in self.accounts else 201
            self._check_account(self.accounts.setdefault(account, "valid"))
            return status, {"Location": f"{self._url}/account/{account}"}, {"status": "valid"}
        account = header["kid"].rpartition("/")[2]
        self._check_account(self._read(account, self.accounts[account], 400, "accountDoesNotExist"))
        if path == NEW_ORDER:
            order = self._place(account, payload["identifiers"][0]["value"], payload.get("replaces"))
            return 201, {"Location": self._link(ORDER, order)}, self._order(order)
        order = self.orders[int(path.rpartition("/")[2])]
        if order.account != account:
            raise Refusal(404, "malformed", "this account has no such order")
        if path.startswith(CHALLENGE):
            return self._start_validation(order)
        if path.startswith(FINALIZE):
            return self._finalize(order, x509.load_der_x509_csr(decode_b64jose(payload["csr"])))
        if path.startswith(DOWNLOAD):
            return 200, {}, self._read(path, order.certificate.pem + self._issuer.pem)
        document = self._order(order) if path.startswith(ORDER) else self._authorization(order)
        return 200, {}, self._read(path, document)

    def _read(self, key, current, status=404, kind="malformed"):
        """Return the replica's value, which then catches up."""
        stale, self._replica[key] = self._replica.get(key), current
        if stale is None:
            raise Refusal(status, kind, "not found")
        return stale

    def _check_account(self, status):
        if status != "valid":
            raise Refusal(403, "unauthorized", f"the account is {status}")

    def _place(self, account, host, identifier):
        if host in self.paused:
            raise Refusal(429, "rateLimited", f"orders for {host} are paused; visit {UNPAUSE_LINK}")
        earlier = [it for it in self.orders if (it.account, it.host) == (account, host)]
        if replaces := identifier and self._issued(identifier):
            if any(it.replaces is replaces and not it.error for it in earlier):
                raise Refusal(409, "alreadyReplaced", "another order replaces this certificate")
            if replaces.account != account:
                raise Refusal(403, "unauthorized", "the certificate belongs to another account")
        if sum(bool(it.error) for it in earlier) >= 5:
            raise Refusal(429, "rateLimited", "too many failed validations", {"Retry-After": "720"})
        if earlier and earlier[-1].status in ("pending", "ready"):
            return earlier[-1]
        self.orders.append(order := Order(len(self.orders), account, host, secrets.token_urlsafe(), replaces))
        if self.reuses_authorizations and any(it.certificate for it in earlier):
            order.status = "ready"
        return order

    def _start_validation(self, order):
        if order.error:
            raise Refusal(400, "malformed", "the authorization is no longer pending")
        if order.status == "pending":
            if order.is_validating:
                self.conflicts += 1
                raise Refusal(409, "conflict", "the validation has already begun")
            order.is_validating = True
            self._threads.append(threading.Thread(target=self._validate, args=(order,)))
            self._threads[-1].start()
        [challenge] = self._authorization(order)["challenges"]
        return 200, {"Link": f'<{self._link(AUTHORIZATION, order)}>;rel="up"'}, challenge

    def _validate(self, order):
        address, error = (self._addresses.get(order.host, "127.0.0.1"), self.http_port), None
        for delay_s in VALIDATOR_DELAYS_S:
            time.sleep(delay_s)
            try:
                response = visit(address, order.host, f"/.well-known/acme-challenge/{order.token}")
                if response.body.decode() != f"{order.token}.{order.account}":
                    error = Refusal(403, "unauthorized", f"wrong response: {response.status}").document
            except (OSError, HTTPException) as cause:
                error = Refusal(400, "connection", str(cause).lower()).document
        with self._lock:
            order.status, order.error = "invalid" if error else "ready", error

    def _finalize(self, order, request):
        if order.status != "ready":
            raise Refusal(403, "orderNotReady", f"the order is {order.status}")
        order.status = "processing"
        document = self._order(order)
        order.certificate = Issued(order.host, self._issuer, (0, self._lifetime_s), request.public_key())
        order.status = "valid"
        return 200, {"Retry-After": "1"}, document

    def _issued(self, identifier):
        key_id, serial = map(decode_b64jose, identifier.split("."))
        wanted = key_id, int.from_bytes(serial, signed=True)
        for order in self.orders:
            if order.certificate and (self._issuer.key_id.digest, order.certificate.serial) == wanted:
                return order
        raise Refusal(404, "malformed", "no such certificate")

    def _hint(self, order):
        lifetime = timedelta(seconds=self._lifetime_s)
        middle = order.certificate.end - lifetime / (3 if lifetime.days >= 10 else 2)
        start, end = middle - lifetime / 100, middle + lifetime / 100
        if order.is_revoked:
            start, end = (datetime.now(UTC) - timedelta(minutes=it) for it in (60, 30))
        return {"suggestedWindow": {"start": start.isoformat(), "end": end.isoformat()}}

    def _link(self, step, order):
        return f"{self._url}{step}{order.number}"

    def _order(self, order):
        return {
            "status": order.status, "identifiers": [{"type": "dns", "value": order.host}],
            "authorizations": [self._link(AUTHORIZATION, order)], "finalize": self._link(FINALIZE, order),
        } | ({"certificate": self._link(DOWNLOAD, order)} if order.certificate else {})  # fmt: skip

    def _authorization(self, order):
        status = {"status": order.status if order.status in ("pending", "invalid") else "valid"}
        challenge = status | {"type": "http-01", "url": self._link(CHALLENGE, order), "token": order.token}
        challenge |= {"error": order.error} if order.error else {}
        return status | {"identifier": {"type": "dns", "value": order.host}, "challenges": [challenge]}
