#!/usr/bin/env bash
# The tests of run.sh. They run inside its machine, and change it at will: tests.sh
# schednode|schedworker FUNCTION
set -euo pipefail
[ "$0" = /srv/lab/tests.sh ] || { echo "tests.sh: run tests/systemd/run.sh instead" >&2; exit 2; }
cd /srv/lab
daemon=$1

# Longest wait for an event, on a busy host.
LIMIT_S=60
# Between two looks for an event, and between two lines of a job.
PAUSE_S=0.2
# One task for each delivery.
JOBS=(one-try three-tries)

die() { echo "$*"; exit 1; }

show_journal() {
    [ $? = 0 ] ||
        journalctl --quiet --lines 25 --output short-monotonic --unit "$daemon" | cut -c 1-240
}

trap show_journal EXIT

eventually() {
    local what=$1 end=$((SECONDS + LIMIT_S)); shift
    until "$@" >/run/last 2>&1; do
        [ $SECONDS -lt $end ] || die "not within $LIMIT_S s: $what: $(tail -n 5 /run/last)"
        sleep $PAUSE_S
    done
}

schedcli() { timeout $((2 * LIMIT_S)) schedcli --deadline "${LIMIT_S}s" "$@"; }
same() { [ "$2" = "$3" ] || die "$1: expected '$2', found '$3'"; }

property() { systemctl show --value --property "$1" "$daemon"; }
# Prints the first value of a field of a task or run.
field() { schedcli --output json get "$1" | sed -n "0,/^ *\"$2\": \"\?\([^\",]*\).*/s//\1/p"; }
is() { [ "$("${@:2}")" = "$1" ]; }
setting() { echo "$2" >>"/etc/sched/$1.env"; }
processes() { grep -rhs . --include cgroup.procs "/sys/fs/cgroup/system.slice/$1.service"; }
has_no_processes() { ! processes "$daemon"; }
has_no_service_processes() { ! processes schednode && ! processes schedworker; }
has_other_pid() { [[ $(property ActiveState) = active && $(property MainPID) != "$1" ]]; }

# Removes all that an earlier test has left.
reset() {
    local unit
    for unit in schedworker schednode; do
        systemctl disable --quiet --now $unit 2>/dev/null || true
        systemctl kill --signal KILL $unit 2>/dev/null || true
    done
    eventually "earlier processes end" has_no_service_processes

    systemctl reset-failed
    rm -rf /var/lib/sched{,worker}/data ~/.config/sched jobs
    install -d -m 0755 jobs
    journalctl --quiet --rotate --vacuum-time 1us
}

# Installs the first package, with its own settings.
install_package() {
    reset
    is 0.2.0-1/installed dpkg-query --show --showformat '${Version}/${db:Status-Status}' sched \
        2>/dev/null || dpkg -i sched_*.deb >/dev/null
    [ -d settings ] || cp -a /etc/sched settings
    rm -r /etc/sched
    cp -a settings /etc/sched
}

install_key() {
    schednode key | install -m 0600 -o sched /dev/stdin /etc/sched/cluster.key
    setting schednode SCHED_CLUSTER_KEY_FILE=/etc/sched/cluster.key
}

start_cluster() {
    schednode setup >/dev/null
    commands_start
}

start_jobs() {
    install -d -m 0777 "${JOBS[@]/#/jobs/}"
    schedcli enqueue --name one-try -- /srv/lab/job.sh /srv/lab/jobs/one-try $PAUSE_S >/dev/null
    schedcli enqueue --name three-tries --tries 3 --success-code 7 -- \
        /srv/lab/job.sh /srv/lab/jobs/three-tries $PAUSE_S >/dev/null
    jobs_continue
}

set_up() { install_package; start_cluster; start_jobs; }

lines() { if [ -e "jobs/$1/progress" ]; then wc -l <"jobs/$1/progress"; else echo 0; fi; }
has_lines() { [ "$(lines "$1")" -ge "$2" ]; }

# Waits until each job has printed five more lines in its first process.
jobs_continue() {
    local job
    for job in "${JOBS[@]}"; do
        [ ! -e "jobs/$job/terminated" ] || die "$job got SIGTERM"
        eventually "$job continues" has_lines "$job" $(($(lines "$job") + 5))
        same "starts of $job" 1 "$(wc -l <"jobs/$job/starts")"
    done
}

end_jobs() { local job; for job in "${JOBS[@]}"; do touch "jobs/$job/end"; done; }

# Checks that each job has started once, and that the cluster has its exit code and all of its
# output.
results_arrive() {
    local job
    eventually "one-try fails" is FAILED field one-try:1 state
    eventually "three-tries finishes" is FINISHED field three-tries:1 state
    for job in "${JOBS[@]}"; do
        same "starts of $job" 1 "$(wc -l <"jobs/$job/starts")"
        same "exit code of $job" 7 "$(field "$job:1" exit_code)"
        eventually "all output of $job" has_all_output "$job"
    done
}

has_all_output() { diff <(seq 30000; echo 'temporary files work') <(schedcli logs "$1"); }

# Checks that the jobs outlive a command that replaces the daemon's process, and that the new
# process starts commands.
jobs_survive() {
    local pid
    pid=$(property MainPID)
    "$@"
    eventually "$daemon has a new process" has_other_pid "$pid"
    jobs_continue
    commands_start
}

commands_start() { schedcli enqueue --wait -- /bin/true >/dev/null; }

test_readme() {
    local round file
    sed -n '/^## Install/,/^```$/s/^sudo //p' README.md >install.sh
    grep -q -- --wait install.sh || die "README's Install runs no task: $(cat install.sh)"
    for round in {1..10}; do
        install_package
        timeout $((2 * LIMIT_S)) sh -ex install.sh >/run/last 2>&1 ||
            die "round $round: $(tail /run/last)"
    done

    for file in man/man1/schednode-run.1.gz bash-completion/completions/schedcli.bash \
        sched/{observability/rules.yaml,tasks.schema.json}; do
        [ -e "/usr/share/$file" ] || die "$file is not installed"
    done
}

# The first of three nodes is started before the others exist.
test_no_quorum() {
    install_package
    install_key
    setting schednode SCHED_INITIAL_CLUSTER=127.0.0.1:7500,127.0.0.1:7501,127.0.0.1:7502
    timeout "$LIMIT_S" systemctl start schednode || die "systemctl waits for the other nodes"
    ss --no-header --listening --tcp 'sport = 7400' | grep -q . ||
        die "the node is started, but does not listen"
}

test_restart() {
    set_up
    jobs_survive systemctl restart "$daemon"
    jobs_survive systemctl restart "$daemon"
    end_jobs
    results_arrive
    ! grep NOTIFY_SOCKET jobs/one-try/environment || die "commands get the socket of the service"

    systemctl stop "$daemon"
    same "result of the service" success "$(property Result)"
    eventually "nothing remains of an idle service" has_no_processes
}

# The priorities of the service are for the daemon only.
test_priorities() {
    set_up
    same "nice value of $daemon" -10 "$(ps -o nice= -p "$(property MainPID)" | xargs)"
    same "nice value, I/O priority and OOM adjustment of a command" '0, best-effort: prio 7, 0' \
        "$(cat jobs/one-try/priorities)"
}

test_sigkill() {
    set_up
    jobs_survive kill -s KILL "$(property MainPID)"
    end_jobs
    results_arrive
}

survive_restart_and_sigkill() {
    jobs_survive systemctl restart "$daemon"
    jobs_survive kill -s KILL "$(property MainPID)"
    end_jobs
    results_arrive
}

test_cgroups() {
    install_package
    setting schedworker SCHED_CONTAINMENT=cgroup2
    start_cluster
    start_jobs
    grep -q "^0::.*/$daemon.service/." jobs/one-try/cgroup ||
        die "the command has no cgroup of its own: $(cat jobs/one-try/cgroup)"
    survive_restart_and_sigkill
}

test_end_while_stopped() {
    set_up
    systemctl stop "$daemon"
    jobs_continue
    end_jobs
    eventually "jobs and supervisors end" has_no_processes
    systemctl start "$daemon"
    results_arrive
}

# After an update of a library, needrestart restarts the services that use it.
test_needrestart() {
    local library
    set_up
    library=$(grep -m 1 -o '/.*/libc\.so.*' /proc/self/maps)
    cp -p "$library" "$library.new"
    mv "$library.new" "$library"
    jobs_survive needrestart -l -r a
    end_jobs
    results_arrive
}

test_upgrade() {
    set_up
    setting schedworker SCHED_SLOTS=7

    # Until its restart, the daemon has the old program and starts commands beside the new files.
    dpkg --unpack next/sched_*.deb
    commands_start
    jobs_survive dpkg -i next/sched_*.deb

    end_jobs
    results_arrive
    schedcli --output json workers | grep -q '"slots": 7\b' ||
        die "the settings were not kept: $(schedcli workers)"
}

test_removal() {
    set_up
    dpkg --remove sched
    same "the service" inactive "$(property ActiveState)"
    jobs_continue
    end_jobs
    eventually "jobs and supervisors end" has_no_service_processes

    dpkg -i sched_*.deb
    systemctl start schednode schedworker
    results_arrive
}

# The way to end commands on the machine itself, also after `systemctl stop`.
test_systemctl_kill() {
    local job
    set_up
    systemctl stop "$daemon"
    systemctl kill "$daemon"
    for job in "${JOBS[@]}"; do eventually "$job gets SIGTERM" test -e "jobs/$job/terminated"; done
    eventually "jobs and supervisors end" has_no_processes
}

# Looks for a line of the daemon that has this text, and names the run of a task.
journal_has() {
    journalctl --unit "$daemon" --output cat | grep -F "$1" | grep -E "\b(task=$2\b|run=$2:1\b)"
}

test_journal() {
    local failed killed
    set_up
    failed=$(field one-try id) killed=$(field three-tries id)
    touch jobs/one-try/end
    schedcli cancel three-tries:1

    eventually "a line for the start" journal_has 'run started' "$failed"
    eventually "a line for the failure" journal_has 'run ended' "$failed"
    grep -q '\b7\b' /run/last || die "no exit code in: $(cat /run/last)"
    eventually "a line for the killed run" journal_has 'run ended' "$killed"
    grep -qi 'cancel' /run/last || die "no reason in: $(cat /run/last)"
}

test_invalid_setting() {
    local line
    set_up
    cp "/etc/sched/$daemon.env" valid.env

    # The first is refused with the arguments, and the second only when the folder is opened.
    for line in SCHED_SLOTS=many SCHED_DATA_DIR=/etc/passwd; do
        setting "$daemon" $line
        ! systemctl restart "$daemon" || die "the restart succeeded with $line"
        cp valid.env "/etc/sched/$daemon.env"
        jobs_survive systemctl restart "$daemon"
    done

    end_jobs
    results_arrive
}

has_restarted() { [ "$(property NRestarts)" -ge "$1" ]; }

# By default, systemd gives up after five starts within 10 s.
test_repeated_failures() {
    local file=/var/lib/sched/data/keys/cluster.key
    install_package
    start_cluster
    systemctl stop "$daemon"

    # The worker finds no key, and the node may not read its identity.
    if [ "$daemon" = schedworker ]; then
        mv $file $file.away
    else
        chmod u-r /var/lib/sched/data/IDENTITY
    fi
    systemctl start --no-block "$daemon"
    eventually "systemd starts $daemon eight times" has_restarted 8

    if [ "$daemon" = schedworker ]; then
        mv $file.away $file
    else
        chmod u+r /var/lib/sched/data/IDENTITY
    fi
    commands_start
}

# Adds an address and a mount that systemd removes at shutdown, in the order of a real network and
# an NFS mount.
before_shutdown() {
    install_package

    cat >/run/systemd/system/lab-network.service <<'UNIT'
[Unit]
DefaultDependencies=no
Wants=network.target
Before=network.target shutdown.target
Conflicts=shutdown.target

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=ip address add 192.0.2.1/32 dev lo
ExecStop=ip address delete 192.0.2.1/32 dev lo
UNIT
    echo 'tmpfs /srv/remote tmpfs _netdev 0 0' >/etc/fstab
    systemctl daemon-reload
    systemctl start lab-network remote-fs.target srv-remote.mount
    echo mounted >/srv/remote/file

    start_cluster
    start_jobs
    # Adopted commands are ended too.
    jobs_survive systemctl restart "$daemon"
}

after_shutdown() {
    local job
    for job in "${JOBS[@]}"; do
        same "what $job saw" 'SIGTERM mounted 192.0.2.1' "$(xargs <"jobs/$job/terminated")"
    done

    end_jobs
    eventually "one-try fails" is FAILED field one-try:1 state
    same "starts of one-try" 1 "$(wc -l <jobs/one-try/starts)"
    eventually "three-tries finishes" is FINISHED field three-tries:1 state
    same "starts of three-tries" 2 "$(wc -l <jobs/three-tries/starts)"
}

before_emulation() { install_package; }

# The kernel is told that memory is short, and chooses a victim. To really use up the memory takes
# the emulated processor minutes.
test_out_of_memory() {
    # The emulated processor is slow.
    local pid LIMIT_S=300 PAUSE_S=2
    start_cluster
    start_jobs
    pid=$(property MainPID)

    # It holds its memory from the first byte that it writes. It is the largest command, but smaller
    # than a node.
    mkfifo -m 0666 jobs/pipe
    exec 3<>jobs/pipe
    schedcli enqueue --name greedy -- \
        /bin/dd if=/dev/zero of=/srv/lab/jobs/pipe bs=32M count=1 >/dev/null
    timeout $LIMIT_S head -c 1 <&3 >/dev/null

    echo f >/proc/sysrq-trigger
    eventually "the kernel kills a process" grep -q '^oom_kill [1-9]' /proc/vmstat
    eventually "greedy fails" is FAILED field greedy:1 state

    jobs_continue
    same "processes that the kernel has killed" 'oom_kill 1' "$(grep '^oom_kill ' /proc/vmstat)"
    same "process of $daemon" "$pid" "$(property MainPID)"

    # Only this machine has cgroup controllers, which can prevent a start beside surviving commands.
    jobs_survive systemctl restart "$daemon"
    end_jobs
    results_arrive
}

. ./hosts.sh
. ./crontabs.sh

"$2"
