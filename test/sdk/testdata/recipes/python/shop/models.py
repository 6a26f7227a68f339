from django.db import models


class Booking(models.Model):
    pass
