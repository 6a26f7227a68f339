import pytest
from database import take_rows


@pytest.fixture(autouse=True)
def _empty_table():
    take_rows()
