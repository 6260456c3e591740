from datetime import timedelta

from django.core.mail import send_mail
from django.tasks import task
from django.utils import timezone

from .models import Order


@task(tries=5, retry_delay="5s", time_limit="1m")
def send_confirmation(order_id: int, site: str) -> None:
    order = Order.objects.get(id=order_id)
    send_mail(
        "Please confirm",
        f"{site}confirm/{order.code}",
        "shop@example.org",
        [order.email],
    )


@task(cron="0 3 * * *")
def delete_unconfirmed() -> int:
    return Order.objects.filter(
        is_confirmed=False, created_at__lt=timezone.now() - timedelta(days=7)
    ).delete()[0]
