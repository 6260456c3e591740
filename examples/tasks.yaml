# Ten common jobs. Submit all of them, and submit the file again after each change:
#
#   schedcli enqueue -f examples/tasks.yaml --dry-run   # says what would change
#   schedcli enqueue -f examples/tasks.yaml
#
# Commands that need your own programs, hosts or rights begin with `echo`: they print the command line. Delete the word
# `echo` to run it. Commands run without a shell, in the work folder of the worker; start one with [/bin/sh, -c, "…"] for
# pipes and variables. Quote cron expressions: a bare * has a meaning of its own in YAML.
#
# All fields: docs/reference/tasks.md. All forms of schedule: docs/reference/schedules.md.

# A database backup at 02:30 local time. A failed backup is tried again after 5 and 10 minutes.
- name: dump-database
  labels: {team: ops}
  schedule: {cron: "30 2 * * *", tz: Europe/Berlin}
  action:
    command: [echo, pg_dump, --format=custom, --file=/var/backups/shop.dump, shop]
    # user: postgres   # where the worker runs as root
  policy:
    tries: 3
    retry_delay: 5m
    time_limit: 2h
    # notify: "mailto:ops@example.org"   # needs a mail server: schednode run --smtp-relay HOST:PORT

# Deletes backups older than 14 days, after each successful backup.
- name: delete-old-backups
  labels: {team: ops}
  schedule: {after_each: dump-database}
  action:
    command: [echo, find, /var/backups, -name, "*.dump", -mtime, "+14", -delete]

# Certificates twice a day. The jitter moves each run by up to an hour, so that not all clusters ask at once.
- name: renew-certificates
  labels: {team: ops}
  schedule: {cron: "0 3,15 * * *", jitter: 1h}
  action:
    command: [echo, certbot, renew, --quiet, --deploy-hook, systemctl reload nginx]

# Log rotation once a day, at midnight UTC.
- name: rotate-logs
  labels: {team: ops}
  schedule: {cron: "@daily"}
  action:
    command: [echo, /usr/sbin/logrotate, /etc/logrotate.conf]

# A health check every minute. It fails when the status is not 2xx, or when the text does not match. This address is the
# node of the quick start; put your own service there.
- name: health-check
  labels: {team: ops}
  schedule: {every: 1m}
  action:
    http: http://127.0.0.1:7400/readyz
    http_timeout: 5s
    expect: "ready"
  policy: {tries: 3, retry_delay: 5s}

# A check of the disk every 15 minutes. It runs as it is, and fails when less than a tenth of the root disk is free.
- name: disk-space
  labels: {team: ops}
  schedule: {every: 15m}
  action:
    command: [/bin/sh, -c, 'used=$(df --output=pcent / | tr -dc 0-9); echo "$used % used"; test "$used" -lt 90']

# A copy of files every 10 minutes. When one takes longer, the next is skipped. All tasks of the group `copies` together
# have at most 2 runs at once.
- name: copy-uploads
  labels: {team: shop}
  schedule: {every: 10m}
  action:
    command: [echo, rsync, --archive, /srv/uploads/, "backup.example.org:uploads/"]
  policy: {overlap: skip, group: "copies:2"}

# A report at 17:00 on the last working day of each month.
- name: monthly-report
  labels: {team: shop}
  schedule:
    rrule: FREQ=MONTHLY;BYDAY=MO,TU,WE,TH,FR;BYSETPOS=-1;BYHOUR=17;BYMINUTE=0;BYSECOND=0
    tz: Europe/Berlin
    # On a public holiday, the last open day before it. The calendar must exist first:
    #   schedcli calendar set holidays --tz Europe/Berlin --day 2027-12-24..2027-12-26 --day 2027-12-31
    # calendar: holidays
    # on_closed: before
  action:
    command: [echo, /usr/local/bin/report, --month]

# A reminder by mail, once, two weeks before a date. The mail needs a mail server when it is sent:
# schednode run --smtp-relay HOST:PORT --smtp-from ADDRESS
- name: domain-reminder
  labels: {team: shop}
  schedule: {at: "2031-05-01T09:00", before: 14d, tz: Europe/Berlin}
  action:
    mail:
      to: ann@example.org
      subject: The domain example.org expires on 1 May
      text: Renew it at the registrar.

# Work for a program of your own, which takes it from the queue `images` (docs/reference/remote-workers.md). Until such a program
# is connected, the run waits.
- name: resize-images
  labels: {team: shop}
  schedule: {cron: "0 4 * * MON"}
  action:
    queue: images
    payload: {folder: uploads, width: 640}
  policy: {tries: 3, time_limit: 1h}
