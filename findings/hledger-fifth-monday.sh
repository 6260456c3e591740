#!/usr/bin/env bash
# A payment on every fifth Monday of a month is due eight times in eight months, which have three
# such Mondays.
#
# In months with four Mondays, hledger 1.25, the version of Debian 12, takes the first one of the
# next month. March has both then.
# Expected: 2027-03-29 2027-05-31 2027-08-30.
#
# Affects: people who schedule recurring payments with hledger's periodic rules. The forecast has
# payments on days that the rule does not name.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
apt-get download -qq hledger=1.25-2+b5 2> messages || cat messages
dpkg-deb -x hledger_*.deb .

cat > journal <<'END'
~ every 5th monday of month from 2027-01-01 to 2027-09-01
    expenses:rent  100
    assets:bank
END

diff <(usr/bin/hledger -f journal register expenses --forecast=2027-01-01..2027-09-01 | cut -d ' ' -f 1) - <<'END'
2027-01-04
2027-03-01
2027-03-29
2027-05-03
2027-05-31
2027-07-05
2027-08-02
2027-08-30
END
