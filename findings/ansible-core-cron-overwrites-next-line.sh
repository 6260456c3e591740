#!/usr/bin/env bash
# ansible-core 2.18.6 (PyPI): the module cron takes whatever line follows its comment for its own
# job.
#
# Expected: after someone has deleted Ansible's job by hand, or written a note above it, the
# playbook restores that job and nothing else.
# Seen: in the first case it overwrites the next job, which is not Ansible's. In the second it
# overwrites the note, so its job runs twice.
#
# Affects: operators whose crontabs are edited both by Ansible and by hand. A playbook deletes
# another job, or makes its own job run twice.
set -euo pipefail
dir=$(mktemp -d) && trap 'rm -rf "$dir"' EXIT && cd "$dir"
python3 -m venv . && bin/pip install -q --disable-pip-version-check ansible-core==2.18.6
# The module looks for this program, but does not call it for a file of its own.
ln -s /bin/false bin/crontab

printf '#Ansible: report\n@daily root backup\n' > deleted
printf '#Ansible: report\n# Ask Ann first\n@hourly root report\n' > noted
for file in deleted noted; do
    HOME=$dir PATH=$dir/bin:$PATH LC_ALL=C.UTF-8 ANSIBLE_REMOTE_TMP=$dir/tmp ansible localhost -m cron \
        -a "name=report cron_file=$dir/$file user=root special_time=hourly job=report" </dev/null >log 2>&1
done
cat deleted noted | diff - <(cat <<'SEEN'
#Ansible: report
@hourly root report
#Ansible: report
@hourly root report
@hourly root report
SEEN
) && echo "unchanged"
