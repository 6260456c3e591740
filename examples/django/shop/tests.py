from datetime import timedelta

from django.core import mail
from django.test import TestCase, override_settings
from django.utils import timezone

from .models import Order
from .tasks import delete_unconfirmed


@override_settings(
    TASKS={"default": {"BACKEND": "sched_client.django.ImmediateBackend"}}
)
class WithoutCluster(TestCase):
    def test_only_the_committed_order_gets_a_mail(self) -> None:
        with self.captureOnCommitCallbacks(execute=True):
            self.client.post("/orders", {"email": "ann@example.org", "count": 1})
            self.client.post("/orders", {"email": "bob@example.org", "count": 99})
        self.assertEqual([message.to for message in mail.outbox], [["ann@example.org"]])

        self.client.get(mail.outbox[0].body)
        self.assertTrue(Order.objects.get().is_confirmed)

    def test_only_old_unconfirmed_orders_are_deleted(self) -> None:
        Order.objects.create(email="old@example.org", count=1)
        Order.objects.create(email="confirmed@example.org", count=1, is_confirmed=True)
        Order.objects.update(created_at=timezone.now() - timedelta(days=8))
        Order.objects.create(email="new@example.org", count=1)

        self.assertEqual(delete_unconfirmed.call(), 1)
