from django.http import HttpRequest, JsonResponse
from django.views.decorators.http import require_safe

from warehouse.models import Reservation


@require_safe
def get_reservation(_: HttpRequest, order_id: str) -> JsonResponse:
    """Return the reservation. It may lag behind the order, which its `version` shows."""
    reservation = Reservation.objects.filter(order_id=order_id).first()
    if reservation is None:
        return JsonResponse({"detail": "No event of this order has arrived yet."}, status=404)
    return JsonResponse({"quantity": reservation.quantity, "version": reservation.version})
