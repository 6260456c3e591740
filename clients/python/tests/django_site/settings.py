INSTALLED_APPS = ["django_site"]
TIME_ZONE = "Europe/Zurich"
TASKS = {"default": {"BACKEND": "sched_client.django.Backend", "QUEUES": ["default", "mail"], "OPTIONS": {"APP": "site"}}}
