import os

INSTALLED_APPS = ["django_site", "sched_client.outbox"]
TIME_ZONE = "Europe/Zurich"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": os.environ.get("SITE_DATABASE", ":memory:"),
    }
}
OPTIONS = {
    "APP": "site",
    "HOOKS": ["django_site.tasks.add_hooks"],
    "MODULES": ["django_site.elsewhere"],
    "OUTBOX": "default" if "SITE_DATABASE" in os.environ else None,
}
TASKS = {
    "default": {
        "BACKEND": "sched_client.django.Backend",
        "QUEUES": ["default", "mail"],
        "OPTIONS": OPTIONS,
    }
}
