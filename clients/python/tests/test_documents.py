"""Python's values in documents and arguments. ``tests/tests/cluster/front_ends.rs`` compares the meaning of documents."""

from __future__ import annotations

import json
from datetime import datetime, timedelta, timezone

import pytest
from dateutil import rrule

from sched_client.documents import duration_ms, instant_ms, rule_text, to_message
from sched_client.errors import Invalid
from sched_client.transport import addresses

AT = datetime(2027, 3, 1, 9, tzinfo=timezone.utc)
AT_MS = 1_803_891_600_000
SAMPLE = {"sample": "ok"}


@pytest.mark.parametrize(
    ("text", "expected"),
    [("500ms", 500), ("1s", 1000), ("1h30m", 5_400_000), ("2d", 172_800_000), ("1.5s", 1500), ("PT5M", 300_000),
     ("P1DT12H", 129_600_000), ("P2W", 1_209_600_000), (2, 2000), (0.25, 250), (timedelta(minutes=1), 60_000)],
)  # fmt: skip
def test_durations(text: object, expected: int) -> None:
    assert duration_ms("d", text) == expected  # type: ignore[arg-type]


@pytest.mark.parametrize("text", ["", "1", "s", "1m1h", "1m 1s", "-1s", "1.0001ms", "P", "PT", "P1Y", True, timedelta(-1)])
def test_wrong_durations(text: object) -> None:
    with pytest.raises(Invalid, match="1h30m"):
        duration_ms("d", text)  # type: ignore[arg-type]


@pytest.mark.parametrize("at", [AT, "2027-03-01T09:00:00Z", "2027-03-01T10:00:00.000+01:00"])
def test_instants(at: object) -> None:
    assert instant_ms("at", at) == AT_MS  # type: ignore[arg-type]


@pytest.mark.parametrize("at", [AT.replace(tzinfo=None), "2027-03-01T09:00", "2027-03-01"])
def test_instant_without_zone_is_refused(at: object) -> None:
    with pytest.raises(Invalid, match="has no time zone"):
        instant_ms("at", at)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("frequency", "options", "expected"),
    [
        (rrule.MINUTELY, {"bysecond": (40,)}, "FREQ=MINUTELY;BYSECOND=40"),
        (rrule.WEEKLY, {"interval": 2, "byweekday": (rrule.MO, rrule.FR(-1))}, "FREQ=WEEKLY;INTERVAL=2;BYDAY=MO,-1FR"),
        ("daily", {"byhour": 9, "count": 3}, "FREQ=DAILY;BYHOUR=9;COUNT=3"),
        (rrule.YEARLY, {"byeaster": 0, "until": AT}, "FREQ=YEARLY;BYEASTER=0;UNTIL=20270301T090000Z"),
        ("FREQ=HOURLY;BYMINUTE=5", {}, "FREQ=HOURLY;BYMINUTE=5"),
    ],
)
def test_rules_are_dateutils(frequency: object, options: dict, expected: str) -> None:
    assert rule_text(frequency, options) == (expected, None)


def test_python_values_become_texts_and_contents() -> None:
    document = {
        "schedule": {"rrule": "FREQ=DAILY", "rdate": (AT,), "jitter": timedelta(minutes=1)},
        "action": {"command": ["cat"], "stdin": b"\xff"},
        "request_id": "own",
    }
    message, request_id = to_message(document, "shop")
    assert json.loads(message.json) == {
        "namespace": "shop",
        "schedule": {"rrule": "FREQ=DAILY", "rdate": ["2027-03-01T09:00:00+00:00"], "jitter": "60000ms"},
        "action": {"command": ["cat"]},
    }
    assert (dict(message.contents), request_id) == ({"action.stdin": b"\xff"}, "own")


@pytest.mark.parametrize(
    ("document", "field"),
    [
        ({"action": {"queue": "q", "payload": float("nan")}}, "action.payload"),
        ({"action": {"queue": "q", "payload": {"at": AT}}}, "action.payload"),
        ({"action": SAMPLE, "policy": {"grace": timedelta(-1)}}, "policy.grace"),
        ({"action": SAMPLE, "owner": object()}, "document"),
    ],
)
def test_value_without_json_form_is_refused(document: dict, field: str) -> None:
    with pytest.raises(Invalid) as refused:
        to_message(document, "default")
    assert refused.value.field == field


def test_endpoints(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("SCHED_ENDPOINT", raising=False)
    assert addresses(None) == ["127.0.0.1:7400"]
    monkeypatch.setenv("SCHED_ENDPOINT", "https://a:1/,b, [::1]:2")
    assert addresses(None) == ["a:1", "b:7400", "[::1]:2"]
    assert addresses(["c"]) == ["c:7400"]
    assert addresses(None, ["d"])[0] == "a:1"
    monkeypatch.delenv("SCHED_ENDPOINT")
    assert addresses(None, ["d"]) == ["d:7400"]
    for bad in ("a:b", "", "https://a/x", []):
        with pytest.raises(ValueError):
            addresses(bad)
    with pytest.raises(ValueError, match="leave out `http://`"):
        addresses("http://a:1")
