import os
import time
from datetime import date
from decimal import Decimal
from pathlib import Path
from uuid import UUID

from pydantic import BaseModel, Field, PositiveInt

from sched_client import App

app = App("invoices")


class Line(BaseModel):
    item: str
    count: PositiveInt
    price: Decimal


class Order(BaseModel):
    id: UUID
    due: date
    lines: list[Line] = Field(min_length=1)


class Invoice(BaseModel):
    file: str
    total: Decimal


def archive() -> Path:
    return Path(os.environ.get("ARCHIVE", "invoices"))


@app.job(tries=8, retry_delay="1s", time_limit="1m")
def write_invoice(order: Order) -> Invoice:
    total = sum((line.count * line.price for line in order.lines), Decimal(0))
    rows = [f"{line.count} x {line.item} at {line.price}\n" for line in order.lines]

    # Named after the order, so a second attempt writes the same file.
    file = archive() / f"{order.id}.txt"
    file.write_text("".join(rows) + f"Please pay {total} by {order.due}.\n")
    return Invoice(file=file.name, total=total)


@app.job(cron="0 3 * * *", tz="Europe/Berlin")
def delete_old_invoices(days: int = 90) -> None:
    oldest_kept = time.time() - days * 86400
    for file in archive().glob("*.txt"):
        if file.stat().st_mtime < oldest_kept:
            file.unlink()
