#!/bin/sh
# Prints what a job finds, one fact per line. hosts.sh runs it under cron and under the worker, and
# compares.
say() { printf '%s: %s\n' "$1" "$(shift; "$@" 2>&1 | tr '\n\t' '  ' | cut -c1-150)"; }
status() { sed -n "s/^$1:\t//p" /proc/$$/status; }
writes() { touch "$1/probe.$$" 2>/dev/null && rm "$1/probe.$$" && echo yes; }

say user id -un
say groups id -Gn
say umask umask
say folder pwd
say input cat
say nice nice
say loginuid cat /proc/$$/loginuid
say oom_score_adj cat /proc/$$/oom_score_adj

# Without signals 32 and 33, which belong to the C library. Commands of GNU Make 4.3 on glibc 2.36
# start with them ignored, and if make has started the lab, its cron inherits that.
say SigIgn printf %x $((0x$(status SigIgn) & ~0x180000000))
for field in SigBlk NoNewPrivs Seccomp CapEff; do say $field status $field; done

sed 's/^/limit /; s/  */ /g' /proc/$$/limits
env | grep -v '^PWD=\|^OLDPWD=' | sort | sed 's/^/env /'

say sudo sudo -n id -un
say crontab sh -c 'crontab -l >/dev/null && echo yes'
say mail sh -c 'echo text | mail -s probe root && echo yes'
say 'sees /tmp' ls /tmp/marker
for folder in "$HOME" /var/backups /srv/open; do say "writes to $folder" writes "$folder"; done
say syslog sh -c 'logger --socket-errors=on probe && echo yes'
say 'user namespace' cat /proc/self/uid_map
say 'owner of /etc/passwd' stat -c %U /etc/passwd
say 'setgid folder' sh -c 'd=$(mktemp -d) && chmod g+s "$d" && rmdir "$d" && echo yes'
