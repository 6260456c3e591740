#!/usr/bin/env bash
# A monthly schedule that ends on 31 March has its last run on 28 March, or on 28 April.
#
# Repeating intervals of ISO 8601 can have an end instead of a start. metomi-isodatetime 3.2.0,
# which the workflow engine Cylc uses, counts back to the start, by way of February, and forward
# again. SpiffWorkflow 3.2.0 has its second run at the end, and goes on. aniso8601 10.0.1 (all PyPI)
# starts at the end, and goes back by 30 days.
# Expected: 01-08 01-09 01-10, and 01-31 02-28 03-31.
#
# Affects: people who give a workflow's timer a repeating interval with an end. The last run is
# before that end, or after it.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q 'metomi-isodatetime==1!3.2.0' spiffworkflow==3.2.0 aniso8601==10.0.1

cat > read.py <<'END'
from aniso8601 import parse_repeating_interval
from metomi.isodatetime.parsers import TimeRecurrenceParser
from SpiffWorkflow.bpmn.specs.event_definitions.timer import TimerEventDefinition

for text in "R3/P1D/2027-01-10T09:00:00+00:00", "R3/P1M/2027-03-31T09:00:00+00:00":
    runs, first, interval = TimerEventDefinition.parse_iso_recurring_interval(text)
    libraries = {
        "metomi-isodatetime": TimeRecurrenceParser().parse(text),
        "SpiffWorkflow": [first + run * interval for run in range(runs)],
        "aniso8601": parse_repeating_interval(text),
    }
    for library, times in libraries.items():
        print(text[:6], library, *(str(time)[5:10] for time in times))
END

diff <(py/bin/python read.py) - <<'END'
R3/P1D metomi-isodatetime 01-08 01-09 01-10
R3/P1D SpiffWorkflow 01-09 01-10 01-11
R3/P1D aniso8601 01-10 01-09 01-08
R3/P1M metomi-isodatetime 01-28 02-28 03-28
R3/P1M SpiffWorkflow 03-03 03-31 04-28
R3/P1M aniso8601 03-31 03-01 01-30
END
