"""Translates between Celery and sched. :mod:`sched_client.celery` is its public side.

Celery stays as a library: it builds each message, and its tracer runs each task with
its signals, retries, chains and chords. This package replaces the rest:

- ``transport`` is the broker as kombu sees it. It hands each task message to the
  ``broker``, as the call that ``messages`` describes.
- ``control`` answers remote control commands, such as ``revoke`` and ``ping``.
- ``worker`` makes an app of a Celery application, with a job for each task (``tasks``)
  and for each entry of its schedule (``beat``).
"""
