"""The job queue of the test application. The last two functions are the code of docs/guides/job-queues.md."""

import os
import threading

import httpx
from django.core.management import call_command
from django.db import transaction
from procrastinate.contrib.django import app

from .models import Order


def start_worker():
    call_command("migrate", verbosity=0)
    command = "procrastinate worker --no-listen-notify --fetch-job-polling-interval=1"
    threading.Thread(target=call_command, args=command.split(), daemon=True).start()


def send_confirmation(order):
    httpx.post(f"{os.environ['MAIL_URL']}/{order}", trust_env=False)


@app.task(retry=True)
def confirm(order):
    send_confirmation(order)


@transaction.atomic
def place_order(order):
    Order.objects.create(id=order)
    confirm.defer(order=order)
