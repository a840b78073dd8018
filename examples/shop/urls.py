"""The shop's API. It authenticates nobody, so add that before you expose it."""

from django.urls import path

from orders.views import get_order, put_change
from warehouse.views import get_reservation

urlpatterns = [
    path("orders/<slug:order_id>", get_order),
    path("orders/<slug:order_id>/changes/<slug:key>", put_change),
    path("reservations/<slug:order_id>", get_reservation),
]
