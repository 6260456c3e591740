from django.apps import AppConfig


class OutboxConfig(AppConfig):
    name = "sched_client.outbox"
    label = "sched"
