from datetime import timedelta

from django.core.mail import send_mail
from django.tasks import task
from django.utils import timezone

from .models import Subscriber


@task(tries=5, retry_delay="5s", time_limit="1m")
def send_confirmation(subscriber_id: int, site: str) -> None:
    subscriber = Subscriber.objects.get(id=subscriber_id)
    send_mail("Please confirm", f"{site}confirm/{subscriber.code}", "news@example.org", [subscriber.email])


@task(cron="0 3 * * *")
def delete_unconfirmed() -> int:
    return Subscriber.objects.filter(is_confirmed=False, created_at__lt=timezone.now() - timedelta(days=7)).delete()[0]
