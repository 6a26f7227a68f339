"""Runs a Django command for the app "bank", whose migrations the test writes to the current directory."""

import os
import sys

import pymysql
from django.conf import settings
from django.core.management import execute_from_command_line

pymysql.install_as_MySQLdb()
sys.path.append(os.getcwd())

login = {key: os.environ["BANK_" + key] for key in ("NAME", "USER", "PASSWORD", "PORT")}
settings.configure(
    INSTALLED_APPS=["bank"],
    DATABASES={"default": {"ENGINE": "django.db.backends.mysql", "HOST": "127.0.0.1", **login}},
)
execute_from_command_line()
