"""A module that a worker does not import at its start."""

from django.tasks import task


@task(queue_name="mail")
def hidden():
    return "found"
