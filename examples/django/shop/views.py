from uuid import UUID

from django.db import transaction
from django.forms import modelform_factory
from django.http import HttpRequest, JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST

from .models import Order
from .tasks import send_confirmation

OrderForm = modelform_factory(Order, fields=["email", "count"])
IN_STOCK = 10


@require_POST
@transaction.atomic
def place_order(request: HttpRequest) -> JsonResponse:
    form = OrderForm(request.POST)
    if not form.is_valid():
        return JsonResponse(form.errors, status=400)

    order = form.save()
    send_confirmation.enqueue(order.id, site=request.build_absolute_uri("/"))
    if order.count > IN_STOCK:
        transaction.set_rollback(True)
        return JsonResponse({"count": ["Not in stock."]}, status=409)

    return JsonResponse({"id": order.id}, status=201)


def confirm(request: HttpRequest, code: UUID) -> JsonResponse:
    is_known = Order.objects.filter(code=code).update(is_confirmed=True) > 0
    return JsonResponse({"confirmed": is_known}, status=200 if is_known else 404)


urlpatterns = [path("orders", place_order), path("confirm/<uuid:code>", confirm)]
