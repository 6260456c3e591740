"""The first migration of the outbox."""

from django.db import migrations, models


class Migration(migrations.Migration):
    """Creates the table ``sched_outbox``."""

    initial = True
    operations = [
        migrations.CreateModel(
            "OutboxRow",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("app", models.TextField()),
                ("document", models.TextField()),
                ("created_at", models.BigIntegerField()),
                ("error", models.TextField(null=True)),
            ],
            options={"db_table": "sched_outbox"},
        )
    ]
