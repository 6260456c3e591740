#!/usr/bin/env bash
# A service that may take "1 min" to stop is killed after a second or two. With "1min" it finishes
# its work.
#
# docker-systemctl-replacement 1.7.1097 (PyPI) runs units in containers without systemd. It reads
# the number as seconds, and ignores the unit after the space, although systemd.time(7) allows the
# space.
# Expected: both services save their work, which takes them 5 s.
#
# Affects: operators who run workers as units in a container with this tool. A stop kills a worker
# before it has finished its job.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q --disable-pip-version-check docker-systemctl-replacement==1.7.1097

mkdir -p root/etc/systemd/system
cat > service.py <<'END'
import pathlib, signal, sys, time
state = pathlib.Path(sys.argv[1])
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
state.write_text("unsaved")
signal.sigtimedwait([signal.SIGTERM], 60)
time.sleep(5)
state.write_text("saved")
END
for limit in 1min '1 min'; do
    rm -f state
    printf '[Service]\nExecStart=%s\nTimeoutStopSec=%s\n' "$folder/py/bin/python $folder/service.py $folder/state" "$limit" \
        > root/etc/systemd/system/work.service
    py/bin/systemctl.py --root "$folder/root" start work
    for _ in {1..100}; do [ -s state ] && break; sleep 0.1; done
    py/bin/systemctl.py --root "$folder/root" stop work 2> messages || true
    sleep 6 # A service that is still alive saves its work meanwhile.
    echo "$limit: $(cat state)"
done > seen
diff seen - <<'END' && echo unchanged
1min: saved
1 min: unsaved
END
