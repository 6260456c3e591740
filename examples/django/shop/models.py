from uuid import uuid4

from django.db import models


class Order(models.Model):
    email = models.EmailField()
    count = models.PositiveIntegerField()
    code = models.UUIDField(default=uuid4, unique=True)
    is_confirmed = models.BooleanField(default=False)
    created_at = models.DateTimeField(auto_now_add=True)
