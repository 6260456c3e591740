"""The Django application that owns the outbox's table."""

from django.apps import AppConfig

__all__ = ["OutboxConfig"]


class OutboxConfig(AppConfig):
    """The entry ``"sched_client.outbox"`` of ``INSTALLED_APPS``."""

    name = "sched_client.outbox"
    """Path of the application's package."""

    label = "sched"
    """Name of the application in migrations and commands."""
