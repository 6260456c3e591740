#!/usr/bin/env bash
# Ukraine has no public holidays in one library and 13 in another, which also celebrates Easter in
# Cyprus five weeks early.
#
# holidays 0.111 (PyPI) follows a law that suspends public holidays under martial law: its list ends
# in March 2022. workalendar 17.0.0 (PyPI) has the western Easter for Cyprus, which celebrates the
# orthodox one.
# Expected: the same days from both. The dates shown are Easter Mondays.
#
# Affects: people who feed these holidays into schedules for Ukraine or Cyprus. The days on which
# their jobs pause depend on the library.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q holidays==0.111 workalendar==17.0.0

cat > compare.py <<'END'
import holidays
from workalendar.registry import registry

for country, year in ("UA", 2021), ("UA", 2027), ("CY", 2027):
    lists = {
        "holidays": dict(holidays.country_holidays(country, years=year, language="en_US")),
        "workalendar": dict(registry.get(country)().holidays(year)),
    }
    for library, days in lists.items():
        easter = [f"{day:%d.%m.}" for day, name in sorted(days.items()) if name == "Easter Monday"]
        print(country, year, library, len(days), *easter)
END

diff <(py/bin/python compare.py) - <<'END'
UA 2021 holidays 19
UA 2021 workalendar 13 03.05.
UA 2027 holidays 0
UA 2027 workalendar 13 03.05.
CY 2027 holidays 15 03.05.
CY 2027 workalendar 18 29.03.
END
