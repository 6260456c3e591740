#!/usr/bin/env bash
# The log has an error message of two lines. For one reader, the message is True, and for the other,
# "disk fullnretry later".
#
# logfmter 0.0.12 (PyPI) writes the line break as \n in quotes, as Go programs do. logfmt 0.4 (PyPI)
# then finds no value, and logfmt 1.4.0 (npm) drops the backslash, but keeps the n.
# Expected: the message as it was, from both.
#
# Affects: operators who read the logs of failed jobs with these libraries. An error message of
# several lines is lost or garbled.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q logfmter==0.0.12 logfmt==0.4
npm install --silent --prefix . logfmt@1.4.0

cat > write.py <<'END'
import logging
from logfmter import Logfmter

handler = logging.StreamHandler(open("log", "w"))
handler.setFormatter(Logfmter())
logging.basicConfig(handlers=[handler])
logging.error("backup", extra={"error": "disk full\nretry later"})
END
cat > read.py <<'END'
import logfmt

print("Python", next(logfmt.parse(open("log")))["error"])
END
cat > read.cjs <<'END'
console.log("JavaScript", require("logfmt").parse(require("fs").readFileSync("log", "utf8")).error);
END

py/bin/python write.py
diff <(cat log && py/bin/python read.py && node read.cjs) - <<'END'
at=ERROR msg=backup error="disk full\nretry later"
Python True
JavaScript disk fullnretry later
END
