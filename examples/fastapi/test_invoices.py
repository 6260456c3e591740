import os
from pathlib import Path
from uuid import uuid4

import pytest
from fastapi.testclient import TestClient
from jobs import Order, app, delete_old_invoices, write_invoice

from sched_client import Client, testing
from web import api

ORDER = {
    "id": str(uuid4()),
    "due": "2031-05-01",
    "lines": [{"item": "tea", "count": 3, "price": "0.10"}],
}
web = TestClient(api)


@pytest.fixture(autouse=True)
def archive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("ARCHIVE", str(tmp_path))
    return tmp_path


def test_an_order_gets_an_invoice() -> None:
    with testing.capture(app) as queue:
        id = web.post("/invoices", json=ORDER).json()["id"]
        assert queue.calls[0].arguments == {"order": Order.model_validate(ORDER)}

        queue.run()
        assert web.get(f"/invoices/{id}").json()["total"] == "0.30"


def test_only_old_invoices_are_deleted(archive: Path) -> None:
    for name in ("old.txt", "new.txt"):
        (archive / name).touch()
    os.utime(archive / "old.txt", (0, 0))

    delete_old_invoices()
    assert os.listdir(archive) == ["new.txt"]


def test_a_double_click_makes_one_call_that_outlasts_a_missing_archive(
    sched_node: Client, archive: Path
) -> None:
    archive.rmdir()
    (id,) = {web.post("/invoices", json=ORDER).json()["id"] for _ in range(2)}

    with testing.worker("jobs:app"):
        assert any(
            sched_node.request("GET", f"/v1/runs/{id}", wait=0.5)["attempts"] > 1
            for _ in range(60)
        )
        archive.mkdir()
        invoice = write_invoice.handle(id).result(timeout=60)

    assert "pay 0.30 by 2031-05-01" in (archive / invoice.file).read_text()
