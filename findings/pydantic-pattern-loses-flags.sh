#!/usr/bin/env bash
# The arguments of a job pass through JSON. Then a search that ignores case finds nothing, and an
# instant is 30 seconds earlier.
#
# Pydantic 2.14.4 (PyPI) keeps the flags of a compiled pattern when it validates, and drops them
# when it writes JSON, even with `round_trip=True` and `warnings="error"`. It also cuts the seconds
# off an offset from UTC (Liberia had -00:44:30 until 1972) without adjusting the time.
# Expected: "True 00:44:30" twice, or an error.
#
# Affects: people whose job queue stores arguments as JSON with Pydantic. The job gets another
# pattern or instant than its caller passed, without an error.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q pydantic==2.14.4 tzdata==2026.6

cat > search.py <<'END'
import re
from datetime import datetime, timezone
from zoneinfo import ZoneInfo
from pydantic import BaseModel

class Search(BaseModel):
    pattern: re.Pattern[str]
    since: datetime

sent = Search(pattern=re.compile("error", re.IGNORECASE), since=datetime(1970, 1, 1, tzinfo=ZoneInfo("Africa/Monrovia")))
for search in sent, Search.model_validate_json(sent.model_dump_json(round_trip=True, warnings="error")):
    print(bool(search.pattern.match("ERROR")), search.since.astimezone(timezone.utc).time())
END

diff <(py/bin/python search.py) - <<'END'
True 00:44:30
False 00:44:00
END
