"""Real products run on sched from their own packages, with no line of them changed."""

import email
import json
import re
import shutil
import socket
import socketserver
import subprocess
import threading
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.parse import quote

import pytest
from clusters import REPOSITORY, Cluster, eventually
from conftest import HERE, Product
from databases import running_valkey

from sched_client import Client

#: A product takes long to import, and an outage takes the length of a lease.
SLOW = 180


class MailHandler(socketserver.StreamRequestHandler):
    """Speaks as much SMTP as Django needs."""

    def handle(self) -> None:
        self.wfile.write(b"220 ready\r\n")
        for line in self.rfile:
            if line.upper().startswith(b"DATA"):
                self.wfile.write(b"354 go on\r\n")
                self.receive_mail()
            self.wfile.write(
                b"221 bye\r\n" if line.upper() == b"QUIT\r\n" else b"250 ok\r\n"
            )

    def receive_mail(self) -> None:
        lines = []
        for line in self.rfile:
            if line == b".\r\n":
                self.server.mails.append(email.message_from_bytes(b"".join(lines)))
                return
            lines.append(line)


@pytest.fixture
def mail_server() -> Iterator[Any]:
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), MailHandler) as server:
        server.mails = []
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


@pytest.fixture
def valkey() -> Iterator[str]:
    with running_valkey() as url:
        yield url


def count_unfinished(client: Client) -> int:
    queues = client.iterate("/v1/queues", "queues")
    return sum(queue.waiting + queue.running for queue in queues)


def test_pretix_sells_tickets_while_the_leader_and_a_worker_are_killed(
    postgresql: Any,
    postgresql_server: str,
    valkey: str,
    mail_server: Any,
    three: Cluster,
    open_product: Callable[[str], Product],
) -> None:
    pretix = open_product("pretix")
    client = pretix.connect(three)
    pretix.environment |= {
        "DJANGO_SETTINGS_MODULE": "pretix_settings",
        "DATA_DIR": str(pretix.folder),
        "PRETIX_PRETIX_URL": "http://localhost",
        "PRETIX_DATABASE_BACKEND": "postgresql",
        "PRETIX_DATABASE_HOST": postgresql_server,
        "PRETIX_DATABASE_NAME": postgresql.info.dbname,
        "PRETIX_DATABASE_USER": "postgres",
        "PRETIX_MAIL_HOST": "127.0.0.1",
        "PRETIX_MAIL_PORT": str(mail_server.server_address[1]),
        "PRETIX_CELERY_BROKER": "sched://pretix",
        "PRETIX_CELERY_BACKEND": valkey,
    }
    pretix.run("-m", "django", "migrate")

    def start_worker() -> subprocess.Popen[str]:
        command = ["-m", "sched_client", "celery", "-A", "pretix.celery_app", "-c", "2"]
        return pretix.start("worker.log", *command)

    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    shop = pretix.start("shop.log", "-m", "pretix_shop", **pipes)

    def ask(command: str) -> Any:
        print(command, file=shop.stdin, flush=True)
        reply = shop.stdout.readline()
        assert reply, (pretix.folder / "shop.log").read_text()
        return json.loads(reply)

    customers = [f"guest{number}@example.org" for number in range(15)]

    def buy(some: list[str]) -> list[bool]:
        return [ask(f"buy {customer}") for customer in some]

    first_worker = start_worker()
    confirmations = buy(customers[:3])

    with ThreadPoolExecutor() as pool:
        during_election = pool.submit(buy, customers[3:9])
        eventually("the next order", lambda: len(mail_server.mails) > 3, SLOW)
        three.kill_leader()
        confirmations += during_election.result()

    # The mail of the last order is still on its way.
    first_worker.kill()
    start_worker()
    confirmations += buy(customers[9:])

    eventually("all tasks end", lambda: count_unfinished(client) == 0, SLOW)
    repaired_count = ask("repair_mails")
    eventually("all mails", lambda: len(mail_server.mails) >= len(customers), SLOW)

    assert confirmations == [True] * len(customers)
    assert sorted(ask("list_orders")) == sorted(customers)
    assert {mail["To"] for mail in mail_server.mails} == set(customers)
    assert all("application/pdf" in mail.as_string() for mail in mail_server.mails)

    lines = (pretix.folder / "starts").read_text().splitlines()
    starts = Counter(tuple(json.loads(line)) for line in lines)
    repeated = [start for start, count in starts.items() if count > 1]
    assert [name for name, _, _, acks_late in repeated if not acks_late] == []
    print(
        f"\npretix: {len(customers)} orders, {len(mail_server.mails)} mails, "
        f"{len(starts)} tasks, {len(repeated)} repeated with acks_late; "
        f"mails that its own cron job had to resume: {repaired_count}"
    )


#: Added to the file in which Alliance Auth expects the settings of an installation.
ALLIANCE_AUTH_SETTINGS = """
import sched_client.celery

BROKER_URL = CELERY_BROKER_URL = "sched://auth"

SITE_URL = "http://localhost"
CSRF_TRUSTED_ORIGINS = [SITE_URL]
ESI_USER_CONTACT_EMAIL = "admin@example.org"
ESI_SSO_CLIENT_ID = ESI_SSO_CLIENT_SECRET = "unused"
DATABASES["default"] = {{"ENGINE": "django.db.backends.sqlite3", "NAME": "auth.db"}}
CACHES["default"]["LOCATION"] = "{cache}"
"""
#: Schedules a task in django-celery-beat's tables, and leaves work for it.
ALLIANCE_AUTH_SCHEDULE = """
from datetime import timedelta
from django.utils.timezone import now
from django_celery_beat.models import IntervalSchedule, PeriodicTask
from esi.models import CallbackRedirect

interval = IntervalSchedule.objects.create(every=2, period="seconds")
task = "esi.tasks.cleanup_callbackredirect"
PeriodicTask.objects.create(name="often", task=task, interval=interval)

CallbackRedirect.objects.create(url="/", session_key="old", state="old")
CallbackRedirect.objects.update(created=now() - timedelta(days=1))
"""


def test_allianceauth_keeps_django_celery_beat(
    valkey: str, cluster: Cluster, open_product: Callable[[str], Product]
) -> None:
    auth = open_product("allianceauth")
    client = auth.connect(cluster)
    auth.run(str(auth.home / "bin/allianceauth"), "start", "myauth", str(auth.folder))

    cache = valkey.replace("redis+socket:", "unix:")
    with open(auth.folder / "myauth/settings/local.py", "a") as settings:
        settings.write(ALLIANCE_AUTH_SETTINGS.format(cache=cache))

    auth.run("manage.py", "migrate", "--skip-checks")
    auth.run("manage.py", "shell", "--command", ALLIANCE_AUTH_SCHEDULE)
    auth.start("worker.log", "-m", "sched_client", "celery", "-A", "myauth")
    auth.start("beat.log", "-m", "celery", "-A", "myauth", "beat")

    job = "auth.esi.tasks.cleanup_callbackredirect"
    eventually("two runs", lambda: client.get_task(job).job["finished"] >= 2, SLOW)

    count = "print('left:', CallbackRedirect.objects.count())"
    assert "left: 0" in auth.run("manage.py", "shell", "--command", count)

    names = [task.name for task in client.iterate("/v1/tasks?jobs=true", "tasks")]
    assert not any(".beat:" in name for name in names), "both would send these tasks"
    print(f"\nAlliance Auth: {len(names)} jobs")


def test_medusa_welcomes_customers_while_the_leader_and_a_worker_are_killed(
    postgresql: Any,
    postgresql_server: str,
    valkey: str,
    three: Cluster,
    open_product: Callable[[str], Product],
) -> None:
    medusa = open_product("medusa")
    client = medusa.connect(three)
    shutil.copytree(HERE / "programs/medusa", medusa.folder, dirs_exist_ok=True)
    (medusa.folder / "node_modules").symlink_to(medusa.home / "node_modules")

    # The option of Node.js is all that this installation knows of sched.
    register = REPOSITORY / "clients/typescript/dist/bullmq/register.js"
    database = f"{quote(postgresql_server, safe='')}/{postgresql.info.dbname}"
    medusa.interpreter = "node"
    medusa.environment |= {
        "NODE_OPTIONS": f"--require {register}",
        "NODE_ENV": "production",
        "DATABASE_URL": f"postgres://postgres@{database}?sslmode=disable",
        "REDIS_URL": valkey.removeprefix("redis+socket://"),
        "XDG_CONFIG_HOME": str(medusa.folder),
    }

    cli = "node_modules/@medusajs/cli/cli.js"
    admin = {"email": "admin@example.org", "password": "secret"}
    medusa.run(cli, "db:migrate", "--skip-scripts", "--execute-all-links")
    medusa.run(cli, "user", "-e", admin["email"], "-p", admin["password"])

    def start(mode: str) -> tuple[subprocess.Popen[str], int]:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            port = listener.getsockname()[1]

        medusa.environment["WORKER_MODE"] = mode
        return medusa.start(f"{mode}.log", cli, "start", "-p", str(port)), port

    _, port = start("server")
    first_worker, _ = start("worker")

    def post(path: str, body: Any, token: str = "") -> Any:
        headers = {
            "content-type": "application/json",
            "authorization": f"Bearer {token}",
        }
        url = f"http://127.0.0.1:{port}{path}"
        request = urllib.request.Request(url, json.dumps(body).encode(), headers)
        with urllib.request.urlopen(request, timeout=SLOW) as response:
            return json.load(response)

    def read_lines(log: str) -> list[str]:
        return (medusa.folder / log).read_text().split()

    login = eventually("it serves", lambda: post("/auth/user/emailpass", admin), SLOW)

    def register_customers(addresses: list[str]) -> list[str]:
        replies = [
            post("/admin/customers", {"email": address}, login["token"])
            for address in addresses
        ]
        return [reply["customer"]["id"] for reply in replies]

    addresses = [f"guest{number}@example.org" for number in range(15)]
    customers = register_customers(addresses[:5])
    eventually("five welcomes", lambda: len(read_lines("welcomed")) == 5, SLOW)

    three.kill_leader()
    customers += register_customers(addresses[5:10])

    # While this file exists, the subscriber waits in the middle of its work.
    (medusa.folder / "hold").touch()
    customers += register_customers(addresses[10:])
    eventually("a welcome is under way", lambda: read_lines("held"), SLOW)
    first_worker.kill()
    (medusa.folder / "hold").unlink()

    ticks_before = len(read_lines("ticks"))
    start("worker")
    eventually("all welcomes", lambda: len(read_lines("welcomed")) >= 15, SLOW)
    eventually("a tick", lambda: len(read_lines("ticks")) > ticks_before, SLOW)

    assert sorted(read_lines("welcomed")) == sorted(customers)
    for mode in ("server", "worker"):
        log = (medusa.folder / f"{mode}.log").read_text()
        assert not re.search("does not support|not honoured", log), log

    jobs = list(client.iterate("/v1/tasks?jobs=true", "tasks"))
    assert [job.name for job in jobs if job.job["failed"]] == []
    print("\nMedusa:", {job.name: job.job["finished"] for job in jobs})
