import json
import logging

from django import forms
from django.db import OperationalError
from django.http import HttpRequest, JsonResponse
from django.views.decorators.http import require_http_methods, require_safe

from orders.models import Order, RefusedChangeError, change_order


class ChangeForm(forms.Form):
    # The order's id becomes part of a topic, and a topic that is too long would stop the relay.
    order_id = forms.SlugField(max_length=50)
    key = forms.SlugField(max_length=50)
    added = forms.IntegerField()


@require_http_methods(["PUT"])
def put_change(request: HttpRequest, order_id: str, key: str) -> JsonResponse:
    try:
        added = json.loads(request.body)["added"]
    except (ValueError, KeyError, TypeError, RecursionError):
        return JsonResponse({"detail": 'The body must be JSON, such as {"added": 2}.'}, status=400)
    form = ChangeForm({"order_id": order_id, "key": key, "added": added})
    if not form.is_valid():
        return JsonResponse({"detail": "A field is invalid.", "fields": form.errors}, status=400)
    try:
        change = change_order(**form.cleaned_data)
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
