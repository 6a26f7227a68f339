from django.http import HttpResponse
from django.urls import path

from .models import Booking

urlpatterns = [path("bookings", lambda request: HttpResponse(Booking.objects.create().id))]
