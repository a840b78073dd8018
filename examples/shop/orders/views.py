import json
import logging
from collections.abc import Callable
from decimal import Decimal

from django import forms
from django.db import OperationalError
from django.http import HttpRequest, JsonResponse
from django.views.decorators.http import require_http_methods, require_safe

from orders.models import Change, Order, RefusedChangeError, change_order, pay_order


class ChangeForm(forms.Form):
    # The order's id becomes part of a topic, and a topic that is too long would stop the relay.
    order_id = forms.SlugField(max_length=50)
    key = forms.SlugField(max_length=50)


class ItemsForm(ChangeForm):
    added = forms.IntegerField()


class PaymentForm(ChangeForm):
    amount = forms.DecimalField(min_value=Decimal("0.01"), max_digits=9, decimal_places=2)


@require_http_methods(["PUT"])
def put_change(request: HttpRequest, **path: str) -> JsonResponse:
    return submit(request, path, ItemsForm, change_order)


@require_http_methods(["PUT"])
def put_payment(request: HttpRequest, **path: str) -> JsonResponse:
    return submit(request, path, PaymentForm, pay_order)


def submit(
    request: HttpRequest,
    path: dict[str, str],
    form_class: type[ChangeForm],
    command: Callable[..., Change],
) -> JsonResponse:
    try:
        form = form_class({**json.loads(request.body), **path})
    except ValueError, TypeError, RecursionError:
        return JsonResponse({"detail": "The body must be a JSON object."}, status=400)
    if not form.is_valid():
        return JsonResponse({"detail": "A field is invalid.", "fields": form.errors}, status=400)
    try:
        change = command(**form.cleaned_data)
    except RefusedChangeError as error:
        return JsonResponse({"detail": str(error)}, status=409)
    except OperationalError:
        logging.getLogger(__name__).exception("The database failed during a change.")
        detail = "The outcome is unknown. Retry with the same key."
        return JsonResponse({"detail": detail}, status=503)
    return JsonResponse({"version": change.version})


@require_safe
def get_order(_: HttpRequest, order_id: str) -> JsonResponse:
    order = Order.objects.filter(id=order_id).first()
    if order is None:
        return JsonResponse({"detail": "There is no such order."}, status=404)
    return JsonResponse({"quantity": order.quantity, "version": order.version})
