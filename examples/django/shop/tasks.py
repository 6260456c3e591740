from datetime import timedelta

from django.core.mail import send_mail
from django.tasks import task
from django.utils import timezone

from .models import Order


@task(tries=5, retry_delay="5s", time_limit="1m")
def send_confirmation(order_id: int, site: str) -> None:
    order = Order.objects.get(id=order_id)
    link = f"{site}confirm/{order.code}"
    send_mail("Please confirm", link, "shop@example.org", [order.email])


@task(cron="0 3 * * *")
def delete_unconfirmed() -> int:
    week_ago = timezone.now() - timedelta(days=7)
    orders = Order.objects.filter(is_confirmed=False, created_at__lt=week_ago)
    deleted_count, _ = orders.delete()
    return deleted_count
