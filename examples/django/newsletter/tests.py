from datetime import timedelta

from django.core import mail
from django.db import transaction
from django.test import TestCase, override_settings
from django.utils import timezone

from sched_client import testing

from .models import Subscriber
from .tasks import delete_unconfirmed


@override_settings(TASKS={"default": {"BACKEND": "django.tasks.backends.immediate.ImmediateBackend"}})
class WithoutCluster(TestCase):
    def test_the_link_in_the_mail_confirms(self) -> None:
        with self.captureOnCommitCallbacks(execute=True):
            self.client.post("/subscribe", {"email": "ann@example.org"})
            self.assertEqual(mail.outbox, [])
        self.client.get(mail.outbox[0].body)
        self.assertTrue(Subscriber.objects.get().is_confirmed)

    def test_only_old_unconfirmed_subscribers_are_deleted(self) -> None:
        Subscriber.objects.create(email="old@example.org")
        Subscriber.objects.create(email="confirmed@example.org", is_confirmed=True)
        Subscriber.objects.update(created_at=timezone.now() - timedelta(days=8))
        Subscriber.objects.create(email="new@example.org")
        self.assertEqual(delete_unconfirmed.enqueue().return_value, 1)


class WithNode(TestCase):
    def test_a_rollback_undoes_only_what_waits_for_the_commit(self) -> None:
        with testing.node() as node:
            with self.captureOnCommitCallbacks(execute=True), transaction.atomic():
                self.client.post("/subscribe", {"email": "ann@example.org"})
                delete_unconfirmed.enqueue()
                transaction.set_rollback(True)
            jobs = [task["name"] for task in node.request("GET", "/v1/tasks")["tasks"]]
        self.assertEqual(jobs, ["news.newsletter.tasks.delete_unconfirmed"])
