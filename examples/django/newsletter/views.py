from functools import partial
from uuid import UUID

from django.db import transaction
from django.forms import modelform_factory
from django.http import HttpRequest, JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST

from .models import Subscriber
from .tasks import send_confirmation

SubscriberForm = modelform_factory(Subscriber, fields=["email"])


@require_POST
@transaction.atomic
def subscribe(request: HttpRequest) -> JsonResponse:
    form = SubscriberForm(request.POST)
    if not form.is_valid():
        return JsonResponse(form.errors, status=400)
    subscriber = form.save()
    transaction.on_commit(partial(send_confirmation.enqueue, subscriber.id, site=request.build_absolute_uri("/")))
    return JsonResponse({"id": subscriber.id}, status=201)


def confirm(request: HttpRequest, code: UUID) -> JsonResponse:
    is_known = Subscriber.objects.filter(code=code).update(is_confirmed=True) > 0
    return JsonResponse({"confirmed": is_known}, status=200 if is_known else 404)


urlpatterns = [path("subscribe", subscribe), path("confirm/<uuid:code>", confirm)]
