# Tests of what a command finds on a machine, and of what it cannot reach. tests.sh includes them.

# Runs a shell line as a task with these flags, and prints its output.
output_of() {
    local line=$1 name=t$RANDOM$RANDOM; shift
    schedcli enqueue --name $name --wait "$@" -- /bin/sh -c "$line" >/dev/null || true
    if [ "${1:-}" = --namespace ]; then schedcli logs $name "$1" "$2"; else schedcli logs $name; fi
}

allow_users() {
    schedworker setup --allow-users "$1"
    schedcli namespace set default --users "$1"
}

has_cron_probed() { [ -e jobs/ann.cron ] && [ -e jobs/root.cron ]; }

# The worker adds what names the run, and `USER`. Its `PATH` is that of services; imported jobs
# bring cron's.
comparable() { grep -v '^env \(SCHED_[A-Z_]*\|USER\|PATH\)=' "$@"; }

test_like_cron() {
    local user LIMIT_S=90
    install_package
    start_cluster

    chmod 777 jobs
    install -d -m 0777 /srv/open
    touch /tmp/marker
    id ann >/dev/null 2>&1 || useradd --create-home --groups adm ann
    echo 'ann ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/ann
    echo 'https_proxy=http://proxy.example.net:3128' >/etc/environment
    echo 'LANG=C.UTF-8' >/etc/default/locale
    printf 'ann - nofile 900\nann - priority 4\n' >/etc/security/limits.d/ann.conf

    for user in ann root expired; do
        id $user >/dev/null 2>&1 || useradd --create-home --expiredate 2001-01-01 $user
        echo "* * * * * /srv/lab/probe.sh >/srv/lab/jobs/$user.new &&" \
            "mv /srv/lab/jobs/$user.new /srv/lab/jobs/$user.cron" | crontab -u $user -
    done
    systemctl start cron
    allow_users ann,root,expired

    eventually "cron runs the probe" has_cron_probed
    for user in ann root; do
        output_of /srv/lab/probe.sh --user $user >jobs/$user.sched
        diff <(comparable jobs/$user.cron) <(comparable jobs/$user.sched) ||
            die "the job of $user differs from cron's"
    done
    for user in ann root expired; do crontab -u $user -r; done

    # The probe has seen what was set up, so the comparison means something.
    for line in 'sudo: root' 'mail: yes' 'nice: 4' 'umask: 0022' 'env https_proxy=' \
        'limit Max open files 900' 'crontab: yes'; do
        grep -qF "$line" jobs/ann.sched || die "no '$line' in: $(cat jobs/ann.sched)"
    done

    [ ! -e jobs/expired.new ] && [ ! -e jobs/expired.cron ] ||
        die "cron runs jobs of an expired account"
    same "output for an expired account" "" "$(output_of 'echo started' --user expired )"
    schedcli runs --state failed | grep -q 'PAM refuses' ||
        die "no reason in: $(schedcli runs --state failed)"
    same "output through /dev/stdout" line "$(output_of 'echo line >/dev/stdout' --user ann)"
    journalctl --unit schedworker --output cat | grep 'run started' |
        grep -q 'user="ann" program="/bin/sh"' || die "no line in the journal"

    # Without cron, the package's own PAM service gives the same.
    mv /etc/pam.d/cron cron.pam
    output_of /srv/lab/probe.sh --user ann >jobs/ann.alone || true
    mv cron.pam /etc/pam.d/cron
    diff <(comparable jobs/ann.sched | grep -v ^crontab) \
        <(comparable jobs/ann.alone | grep -v ^crontab) || die "the job differs without cron"
}

test_root_needs_both() {
    install_package
    start_cluster
    ! schedcli enqueue --user root -- /bin/true || die "root is allowed without an admin"

    schedcli namespace set default --users root,sched
    same "a command of root without the owner's word" "" "$(output_of 'id -un' --user root)"

    schedworker setup --allow-users any
    for user in root sched; do
        same "a command of $user under 'any'" "" "$(output_of 'id -un' --user $user)"
    done

    schedworker setup --allow-users root
    same "a command of root" root "$(output_of 'id -un' --user root)"
    ! schedcli enqueue --namespace shop --user root -- /bin/true ||
        die "another namespace inherits root"
}

test_separation() {
    local node worker other attempts
    set_up
    node=$(systemctl show --value --property MainPID schednode) worker=$(property MainPID) \
        other=$(cat jobs/one-try/starts)
    schedcli enqueue --name backup --manual --queue sched.node \
        --payload '{"backup": "/var/lib/sched/backups"}' >/dev/null
    schedcli run backup --wait

    attempts="try() { ! \"\$@\" >/dev/null 2>&1 || echo \"works: \$*\"; }
        for file in $(echo /var/lib/sched/{data/keys,backups}/* /etc/sched/* \
            /var/lib/schedworker/data/worker/journal*); do try cat \$file; done
        try ls /var/lib/schedworker/data/worker/work
        try mv /var/lib/schedworker/data /var/lib/schedworker/old
        for pid in $node $worker $other \$PPID; do
            try kill -0 \$pid; try cat /proc/\$pid/environ
            try prlimit --pid \$pid --core=0:0; try renice -n 19 -p \$pid
        done
        try cat /etc/passwd"

    same "what a command of another namespace can do" 'works: cat /etc/passwd' \
        "$(output_of "$attempts" --namespace shop)"
    same "the user of the default namespace" sched-default "$(output_of 'cd && id -un')"
    jobs_continue
}

machine_state() {
    (
        cd /etc/sched && sha256sum ./*
        systemctl show --property MainPID,UnitFileState schednode schedworker
    )
}

test_bad_setup() {
    local before line token
    install_package

    refuses() {
        ! sh -c "$1" >/run/last 2>&1 || die "accepted: $1"
        grep -q -- "$2" /run/last || die "$1: no '$2' in: $(cat /run/last)"
        same "the machine after '$1'" "$before" "$(machine_state)"
    }

    before=$(machine_state)
    refuses 'schednode setup --members 192.0.2.8,192.0.2.9' 'expected this machine once'
    refuses 'schednode setup --members lab:7500,b,c' 'without ports'
    refuses 'schednode setup --members 192.0.2.8,lab,192.0.2.9' 'begin on 192.0.2.8'
    refuses 'echo abc | schednode setup --read-key --members 192.0.2.8,lab,192.0.2.9' \
        'has no cluster key'
    refuses 'schednode setup --allow-users "a b"' 'name of a user'
    refuses 'setpriv --reuid nobody schednode setup' 'only root'

    cp -a /etc/sched /run/settings
    mount -t tmpfs -o size=1M full /etc/sched
    cp -a /run/settings/. /etc/sched
    ! head -c 2M /dev/zero >/etc/sched/.filler 2>/dev/null || die "the disk is not full"
    refuses 'schednode setup' '/etc/sched/.*No space left'
    rm /etc/sched/.filler
    same "the files on a full disk" "$(ls -A /run/settings)" "$(ls -A /etc/sched)"
    umount /etc/sched

    start_cluster
    token=$(schedcli --output json token create gone --role worker)
    schedcli token revoke "$(echo "$token" | sed -n 's/.*"id": "\?\([0-9]*\).*/\1/p')"
    token=$(echo "$token" | grep -o 'sched_[[:alnum:]_.-]*' | sed -n 1p)
    before=$(machine_state)
    refuses 'schednode setup --members lab,192.0.2.8,192.0.2.9' 'another cluster'
    refuses 'schedworker setup --slots 0' slots
    refuses 'echo abc | schedworker setup --read-token' token
    refuses "echo $token | schedworker setup --read-token" token
    refuses "echo $token | schedworker setup --read-token --join 127.0.0.1:1" 127.0.0.1:1

    # Flags are checked together with the stored settings.
    schedworker setup --dedicated
    before=$(machine_state)
    refuses 'schedworker setup --labels=' 'a dedicated worker'

    schedworker setup --dedicated=false --smtp-relay localhost:587
    (umask 077 && echo secret >/run/smtp-password)
    schedworker setup --smtp-user ann --smtp-password-file /run/smtp-password
    schednode setup
    commands_start
}

# The printed command is all that a new server needs.
test_join() {
    local command
    install_package
    start_cluster

    systemctl disable --quiet --now schedworker
    sed -i /SCHED_CLUSTER_KEY_FILE/d /etc/sched/schedworker.env
    command=$(schedcli token create web --role worker)
    sh -c "$command --dedicated"
    same "a task for this server" here "$(output_of 'echo here' --require host=lab)"

    schedcli enqueue --name anywhere -- /bin/true >/dev/null
    same "a later task for this server" here "$(output_of 'echo here' --require host=lab)"
    ! is FINISHED field anywhere:1 state ||
        die "a dedicated worker has taken a task that does not ask for it"
}
