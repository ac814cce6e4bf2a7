"""The API for the receivers of alerts. It is for admins, because an alert can name any customer's files."""

import asyncio

from dws.access.principal import Action
from dws.auth.keys import admin_key
from dws.doctor.alerts import control
from dws.doctor.alerts.urls import checked_url
from dws.tenancy.records import view_of
from dws.tenancy.records.views import selected
from dws.web.console.api.call import Call, Document
from dws.web.console.requests.parameters import Parameters


class _NewReceiver(Parameters):
    url: str
    heartbeat: bool = False


class _Receiver(Parameters):
    id: str


async def list_receivers(call: Call) -> Document:
    call.caller.check(Action.ADMINISTER)
    call.query(Parameters)
    return {"receivers": await control.list_receivers(call.client)}


async def add_receiver(call: Call) -> control.Addition:
    call.caller.check(Action.ADMINISTER)
    new, key_file = await call.body(_NewReceiver), call.services.key_file
    url = await asyncio.to_thread(checked_url, new.url, is_heartbeat=new.heartbeat)
    secret = (await asyncio.to_thread(admin_key, key_file)).pair.secret if key_file else b""
    digest = control.url_digest(url, secret)
    return await control.add_receiver(
        call.client, url, is_heartbeat=new.heartbeat, digest=digest, by=call.caller.author
    )


async def remove_receiver(call: Call) -> Document:
    call.caller.check(Action.ADMINISTER)
    old = await control.remove_receiver(call.client, call.query(_Receiver).id, call.caller.author)
    return selected(view_of(old), "id", "url")


async def send_test(call: Call) -> control.DeliveryTest:
    call.caller.check(Action.ADMINISTER)
    [result] = await control.send_tests(call.client, (await call.body(_Receiver)).id, call.caller.author)
    return result
