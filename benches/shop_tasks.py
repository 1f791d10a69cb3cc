"""The tasks that the workers of `bench_tasks.py` run."""

import functools
import logging
import os
from email.message import EmailMessage
from typing import Any

import psycopg

from coterie.tasks import Tasks

logging.getLogger("coterie.tasks").setLevel(logging.WARNING)  # it would log each job
tasks = Tasks("shop")


@tasks.task
def nothing(order: int) -> int:
    return order


@tasks.task
def write_receipt(order: int) -> int:
    """Read an order and its items, and store an email with the receipt."""
    connection = database()
    with connection.transaction():
        [(address,)] = connection.execute("SELECT email FROM orders WHERE id = %s FOR UPDATE", [order])
        items = connection.execute("SELECT product, price FROM items WHERE order_id = %s", [order]).fetchall()
        items.append(("Total", sum(price for _, price in items)))
        message = EmailMessage()
        message["To"] = address
        message["Subject"] = f"Your order {order}"
        message.set_content("\n".join(f"{product:20}{price:8}" for product, price in items))
        connection.execute("UPDATE orders SET receipt = %s WHERE id = %s", [message.as_string(), order])
    return order


@functools.cache
def database() -> psycopg.Connection[Any]:
    """Return this process's connection."""
    return psycopg.connect(os.environ["SHOP_DATABASE"], autocommit=True)
