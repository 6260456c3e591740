"""Django's migrations for the outbox's table."""
