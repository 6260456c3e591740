#!/usr/bin/env bash
# In the last week of 2026, the Eurex exchange is closed on Monday, or on Thursday, depending on
# which of its names is used.
#
# pandas_market_calendars 5.5.0 (PyPI) has its own calendar for EUREX, and that of
# exchange_calendars 4.13.4 for XEUR. The first one moves Boxing Day from Saturday to Monday, and is
# open on the 24th and 31st. On these two days, Hong Kong closes at 16:00 or at 12:00.
# Expected: the same days and times for both names.
#
# Affects: people who run jobs on trading days, or after an exchange closes. The days and times
# depend on the name that they have chosen.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q pandas-market-calendars==5.5.0 exchange-calendars==4.13.4 pandas==2.3.3

cat > close.py <<'END'
from pandas_market_calendars import get_calendar

for name in "EUREX", "XEUR", "HKEX", "XHKG":
    calendar = get_calendar(name)
    days = calendar.schedule("2026-12-23", "2026-12-31")
    print(name, *(f"{close.tz_convert(calendar.tz):%d.%H:%M}" for close in days.market_close))
END

diff <(py/bin/python close.py) - <<'END'
EUREX 23.22:00 24.12:30 29.22:00 30.22:00 31.12:30
XEUR 23.22:00 28.22:00 29.22:00 30.22:00
HKEX 23.16:00 24.16:00 28.16:00 29.16:00 30.16:00 31.16:00
XHKG 23.16:00 24.12:00 28.16:00 29.16:00 30.16:00 31.12:00
END
