from django.db import models


class OutboxRow(models.Model):
    """A call that waits for the relay. ``created_at`` counts seconds since 1970."""

    id = models.BigAutoField(primary_key=True)
    app = models.TextField()
    document = models.TextField()
    created_at = models.BigIntegerField()
    error = models.TextField(null=True)

    class Meta:
        db_table = "sched_outbox"
