import os
from pathlib import Path

DATA = Path(os.environ.get("DATA", Path(__file__).parent))

SECRET_KEY = os.environ.get("SECRET_KEY", "only for this example")
ALLOWED_HOSTS = ["127.0.0.1"]
INSTALLED_APPS = ["newsletter"]
ROOT_URLCONF = "newsletter.views"
TIME_ZONE = "Europe/Berlin"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": DATA / "db.sqlite3", "OPTIONS": {"transaction_mode": "IMMEDIATE"}}}
MAILERS = {"default": {"BACKEND": "django.core.mail.backends.filebased.EmailBackend", "OPTIONS": {"file_path": DATA / "mail"}}}

TASKS = {"default": {"BACKEND": "sched_client.django.Backend", "OPTIONS": {"APP": "news"}}}
