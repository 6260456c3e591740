"""Opens a shop in pretix. Each line of its input is a command, and gets one line."""

import json
import sys
import time
from datetime import timedelta

import django

django.setup()

from django.test import Client  # noqa: E402
from django.utils.timezone import now  # noqa: E402
from django_scopes import scopes_disabled  # noqa: E402
from pretix.base.models import Order, Organizer, OutgoingMail  # noqa: E402
from pretix.base.services.mail import retry_stuck_inflight_mails  # noqa: E402

#: A task may wait for an election, and for a new worker.
TASK_SECONDS_MAX = 180
SHOP = "/club/concert"


def open_shop():
    organizer = Organizer.objects.create(name="Club", slug="club")
    event = organizer.events.create(
        name="Concert",
        slug="concert",
        date_from=now() + timedelta(days=30),
        live=True,
        plugins="pretix.plugins.ticketoutputpdf",
    )
    event.settings.ticket_download = True
    event.settings.ticketoutput_pdf__enabled = True
    event.settings.attendee_names_asked = False
    event.settings.invoice_address_asked = False

    ticket = event.items.create(name="Ticket", default_price=0, admission=True)
    event.quotas.create(name="Hall", size=1000).items.add(ticket)
    return ticket


def submit(browser, path, **fields):
    """Posts a form whose view waits for a task, as the shop's script does."""
    reply = browser.post(SHOP + path, {"ajax": "1", **fields}).json()
    check_url = reply.get("check_url")

    deadline = time.monotonic() + TASK_SECONDS_MAX
    while not reply["ready"]:
        assert time.monotonic() < deadline, f"the task of {path} has not ended"
        time.sleep(0.1)
        reply = browser.get(check_url).json()
    return reply["success"]


def buy(email):
    """Goes through the shop. Returns whether it has confirmed the order."""
    browser = Client(HTTP_HOST="localhost")
    browser.get(f"{SHOP}/")
    if not submit(browser, "/cart/add", **{f"item_{ticket.pk}": "1"}):
        return False

    browser.post(f"{SHOP}/checkout/questions/", {"email": email}, follow=True)
    return submit(browser, "/checkout/confirm/")


def list_orders():
    return list(Order.objects.values_list("email", flat=True))


def repair_mails():
    """Lets pretix's cron job find the mails that a killed worker was sending."""
    stuck = OutgoingMail.objects.filter(status=OutgoingMail.STATUS_INFLIGHT)
    count = stuck.update(inflight_since=now() - timedelta(days=1))
    retry_stuck_inflight_mails(sender=None)
    return count


with scopes_disabled():
    ticket = open_shop()

for line in sys.stdin:
    command, *arguments = line.split()
    if command == "buy":
        reply = buy(*arguments)
    else:
        with scopes_disabled():
            reply = globals()[command]()
    print(json.dumps(reply), flush=True)
