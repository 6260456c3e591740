#!/bin/sh
# The command that tests.sh runs as a task. It prints numbered lines until the file `end` appears,
# and exits with 7.
#
#   job.sh FOLDER SECONDS_PER_LINE
cd "$1" || exit

echo $$ >>starts
env >environment
umask >umask
cat /proc/self/cgroup >cgroup
echo "$(nice), $(ionice), $(cat /proc/self/oom_score_adj)" >priorities
temporary=$(mktemp)

# Takes its time, so that systemd would remove mount and address meanwhile if nothing made it wait.
terminated() {
    sleep 2
    {
        echo SIGTERM
        cat /srv/remote/file
        ip -oneline address show dev lo | grep -o 192.0.2.1
    } >terminated
    exit 9
}
trap terminated TERM

lines=0
until [ -e end ]; do
    echo $((lines += 1))
    echo >>progress
    sleep "$2"
done

# More than a pipe holds.
seq $((lines + 1)) 30000
rm "$temporary" && mktemp >/dev/null && echo 'temporary files work'
exit 7
