"""The outbox's table in Django."""

from django.db import models

__all__ = ["OutboxRow"]


class OutboxRow(models.Model):
    """A call that waits for the relay."""

    id = models.BigAutoField(primary_key=True)
    """Number of the row. The relay sends lower ones first."""

    app = models.TextField()
    """Name of the call's app."""

    document = models.TextField()
    """The call as JSON, as ``POST /v1/calls`` takes it."""

    created_at = models.BigIntegerField()
    """When the row was added, in seconds since 1970."""

    error = models.TextField(null=True)
    """Why the cluster has refused the call, if it has."""

    class Meta:
        """Gives the table the name that the relay's statements use."""

        db_table = "sched_outbox"
