#!/usr/bin/env bash
# The median of the numbers from 1 to 1000 is 625 if they come in falling order, with an allowed error of 1 %.
#
# quantile-estimator 0.1.3 (PyPI) records a value twice if it is the highest so far, or the lowest. It takes values in sorted batches of
# 512, so nearly all of the first batch count twice, and here these are the high ones.
# Expected: 490 to 510 in both orders.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q quantile-estimator==0.1.3

cat > median.py <<'END'
from quantile_estimator import Estimator

for order, values in ("rising", range(1, 1001)), ("falling", range(1000, 0, -1)):
    estimator = Estimator((0.5, 0.01))
    for value in values:
        estimator.observe(value)
    print(order, estimator.query(0.5))
END

diff <(py/bin/python median.py) - <<'END'
rising 510
falling 625
END
