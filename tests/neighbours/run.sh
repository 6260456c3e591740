#!/usr/bin/env bash
# Tests a cluster with the real programs around it. Their configurations are those of docs/ and
# deploy/. Installs them in .tools/neighbours, which needs micromamba, apt, npm and HAProxy.
#
#   tests/neighbours/run.sh [TEST…]    names of the functions `test_…` below; the default is all
#   TARGET_DIR=…                       folder of the programs (default: target/debug)
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

top=$PWD tools=$(realpath -m .tools/neighbours)
BIN=$(realpath "${TARGET_DIR:-target/debug}")
TIMEOUT_S=90
PATH=$PATH:$tools/conda/bin:$tools/debian/usr/bin:$tools/python/bin:$tools/node_modules/.bin

install_tools() {
    [ "$(cat "$tools/ready" 2>/dev/null)" != "$(declare -f install_tools)" ] || return 0

    rm -rf "$tools"
    micromamba create -q -y -p "$tools/conda" -c conda-forge nginx caddy=2 traefik=3 grpcurl=1 \
        mailpit=1 ntfy=2
    # Unpacked, not installed: the packages would start services.
    (cd "$tools" &&
        apt-get -qq download prometheus prometheus-alertmanager tinyproxy-bin 2>/dev/null &&
        for deb in *.deb; do dpkg -x "$deb" debian; done)

    python3 -m venv "$tools/python"
    "$tools/python/bin/pip" install --quiet --disable-pip-version-check \
        openapi-python-client==0.29.1 slack_sdk==3.53.0
    npm install --prefix "$tools" --no-audit --no-fund --silent openapi-typescript@7.13.0 \
        openapi-fetch@0.14 typescript@5 yaml-language-server@1 adaptivecards@3.0.6

    declare -f install_tools >"$tools/ready"
}

# Starts a program until the end of the test.
helper() {
    "$@" >>"$work/${1##*/}.log" 2>&1 </dev/null &
    pid+=($!)
}

# Starts a cluster with this many nodes, and writes its certificate and a token.
cluster() {
    local n
    plan_nodes "$1"
    for n in $(seq "$1"); do start_node "$n"; done
    eventually "the cluster forms" all_reachable "$1"
    curl -sS "http://${client[1]}/trust" >cluster.crt
    token=$(schedcli token create test --role admin --program)
}

# Prints a file or a page with the addresses and folders of this test.
localized() {
    sed -E "s|node1(.example.net)?:7400|${client[1]}|g
        s|node2(.example.net)?:7400|${client[2]:-}|g
        s|node3(.example.net)?:7400|${client[3]:-}|g
        s|/etc/sched/|$work/|g
        s|listen 443|listen 127.0.0.1:${port:-}|
        s|example.org:443|example.org:${port:-}|
        s|bind :[0-9]+|bind 127.0.0.1:${port:-}|" "$top/$1"
}

# Prints the first block of a language in a page of docs/: `configuration PAGE LANGUAGE`.
configuration() {
    localized "docs/$1.md" |
        awk -v start="\`\`\`$2" 'is_inside && /^```/ { is_over = 1 } is_inside && !is_over;
            $0 == start { is_inside = 1 }'
}

before_proxy() {
    port=$(free_port)
    export SCHED_WEB_URL=https://example.org:$port/sched SCHED_WEB_NAMES=example.org
    cluster 3
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=example.org \
        -addext subjectAltName=DNS:example.org -keyout example.key -out example.crt 2>/dev/null
}

proxied() {
    curl -sS --fail-with-body --cacert example.crt --resolve "example.org:$port:127.0.0.1" \
        --cookie cookies --cookie-jar cookies "${@:2}" "$SCHED_WEB_URL$1"
}

# Polls as a worker with these ended attempts.
poll() {
    jq -n --argjson ended "$1" '{worker: "w", instance: ("7" * 32), seq: (now * 1000 | floor),
        queues: ["q"], slots: 1, $ended}' |
        proxied /v1/poll -H "Authorization: Bearer $token" --json @-
}

# Logs in as a browser does, reads a page and a stream, works, and goes on after the loss of a node.
behind_proxy() {
    eventually "the proxy answers" proxied /readyz
    proxied /login -H "Origin: https://example.org:$port" --data-urlencode \
        "token=$(schedcli token create ann --role viewer | grep -oE 'sched_[A-Za-z0-9_-]+')"
    [ "$(proxied /ui/tasks -o /dev/null -w '%{http_code}')" = 200 ] || die "no page after the login"

    proxied /v1/watch --no-buffer -H "Authorization: Bearer $token" >events 2>&1 &
    eventually "the stream opens" grep bookmark events
    # Only one task: the events of many would fill the buffer of a proxy, and hide that it has one.
    schedcli enqueue --name watched --sample ok
    eventually "an event passes the proxy" grep watched events

    schedcli enqueue --name polled --queue q
    eventually "a worker gets its job" eval 'poll "[]" | jq -e ".start[0].attempt" >attempt'
    kill -KILL "${pid[1]}"
    for _ in 1 2 3; do proxied /livez >/dev/null; done
    eventually "its result is recorded" \
        eval 'poll "$(jq "[{attempt: ., outcome: \"finished\"}]" attempt)" | jq -e ".recorded[0]"'
    schedcli wait polled

    schedcli --endpoint "127.0.0.1:$port" status >advice 2>&1 || true
    grep 'pass TCP through instead of ending TLS$' advice ||
        die "schedcli does not name the proxy: $(cat advice)"
}

test_nginx() {
    before_proxy
    local kind
    {
        echo "user $(id -un) $(id -gn); daemon off; master_process off; pid $work/nginx.pid;" \
            "events {} http { access_log off;"
        for kind in client_body proxy fastcgi uwsgi scgi; do
            echo "${kind}_temp_path $work/$kind;"
        done
        configuration guides/proxies nginx
        echo '}'
    } >nginx.conf
    helper nginx -e stderr -c "$work/nginx.conf"
    behind_proxy
}

test_caddy() {
    before_proxy
    {
        printf '{\nadmin off\nauto_https off\ndefault_bind 127.0.0.1\ngrace_period 1s\n}\n'
        configuration guides/proxies caddy
    } >Caddyfile
    XDG_DATA_HOME=$work helper caddy run --config Caddyfile
    behind_proxy
}

test_haproxy() {
    before_proxy
    cat example.{crt,key} >example.pem
    configuration guides/proxies haproxy >haproxy.cfg
    helper haproxy -db -f haproxy.cfg
    behind_proxy
    [[ $(SCHED_TOKEN=$token python_client "Client('127.0.0.1:$port').get_status()" 2>&1) \
        =~ Untrusted.*pass\ TCP ]] || die "Python does not name the proxy"
}

start_traefik() {
    configuration "$1" yaml >routes.yaml
    helper traefik --entrypoints.web.address="127.0.0.1:$port" \
        --providers.file.filename=routes.yaml --global.checknewversion=false
}

test_traefik() {
    before_proxy
    start_traefik guides/proxies
    behind_proxy
}

python_client() { "$tools/python/bin/python" -c "from sched_client import Client; $1"; }

# A worker, schedcli and the Python client know only the balancer, and go on after the loss of a
# node.
behind_balancer() {
    export SCHED_ENDPOINT=127.0.0.1:$port SCHED_TOKEN=$token
    eventually "the balancer answers" schedcli status
    helper "$BIN/schedworker" --join "$SCHED_ENDPOINT" --data-dir worker --name outer \
        --labels place=outer
    timeout $TIMEOUT_S "$BIN/schedcli" enqueue --require place=outer --sample ok --wait
    kill -KILL "${pid[1]}"
    timeout $TIMEOUT_S "$BIN/schedcli" enqueue --require place=outer --sample ok --wait
    python_client 'assert Client().get_status().finished == 2'
}

test_haproxy_balancer() {
    port=$(free_port)
    cluster 3
    configuration guides/operations haproxy >haproxy.cfg
    helper haproxy -db -f haproxy.cfg
    behind_balancer
}

test_traefik_balancer() {
    port=$(free_port)
    cluster 3
    start_traefik guides/operations
    behind_balancer
}

# Outgoing requests pass a proxy with a password. Only the proxy knows the names: it hands their
# requests to a local web server.
test_tinyproxy() {
    local site=$(free_port) proxy
    port=$(free_port)
    proxy=http://ann:secret@localhost:$port
    printf '%s\n' "Port $port" 'Listen 127.0.0.1' 'BasicAuth ann secret' 'LogLevel Connect' \
        "LogFile \"$work/requests.log\"" "Upstream http 127.0.0.1:$site" >tinyproxy.conf
    helper tinyproxy -d -c tinyproxy.conf
    XDG_DATA_HOME=$work helper caddy respond --listen "127.0.0.1:$site" --body \
        $'BEGIN:VCALENDAR\r\nBEGIN:VEVENT\r\nDTSTART:20900101\r\nEND:VEVENT\r\nEND:VCALENDAR\r\n'
    eventually "the proxy answers" curl -sf --proxy "$proxy" http://ready.test/

    HTTP_PROXY=$proxy HTTPS_PROXY=$proxy NO_PROXY=exempt.test cluster 1
    schedcli channel set ops http://chat.test/hook
    schedcli channel test ops
    schedcli calendar import holidays --url http://calendar.test/
    schedcli enqueue --http http://task.test/ --ping-url http://ping.test/check --wait
    eventually "the ping passes" grep -F 'POST http://ping.test/check?' requests.log

    # The web server has no TLS, so this shows only that a tunnel is requested.
    schedcli channel set tls https://chat.test/hook
    schedcli channel test tls || true
    grep 'CONNECT chat.test:443' requests.log
    if schedcli enqueue --http http://exempt.test/ --tries 1 --wait; then
        die "NO_PROXY is ignored"
    fi

    schedcli namespace set default --http public
    schedcli enqueue --http http://8.8.8.8/ --wait
    for url in http://inner.test/ https://inner.test/ http://10.0.0.1/ \
        "http://localhost:$site/inner"; do
        if schedcli enqueue --http "$url" --tries 1 --wait; then die "$url was reached"; fi
    done
    if grep -E 'exempt|inner|10\.0\.0\.1' requests.log; then
        die "the proxy got a forbidden request"
    fi
}

# Sends a mail through a relay whose certificate was made with these options of openssl.
mail_with_certificate() {
    local relay=127.0.0.1:$(free_port)
    inbox=127.0.0.1:$(free_port)
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=relay \
        -addext subjectAltName=IP:127.0.0.1 "$@" -keyout relay.key -out relay.crt 2>/dev/null
    helper mailpit --smtp "$relay" --listen "$inbox" --smtp-tls-cert relay.crt \
        --smtp-tls-key relay.key --smtp-require-starttls --smtp-disable-rdns --disable-version-check
    SCHED_SMTP_RELAY=$relay SCHED_SMTP_CA=$work/relay.crt SCHED_SMTP_FROM=sched@example.org \
        cluster 1
    eventually "the relay is ready" curl -sf "http://$inbox/readyz"
    timeout $TIMEOUT_S "$BIN/schedcli" enqueue --name letter --mail-to ann@example.org \
        --subject Hello --wait >sent 2>&1 || true
}

test_mail() {
    mail_with_certificate -addext basicConstraints=CA:FALSE
    curl -sS "http://$inbox/api/v1/message/latest/raw" | grep "^Received: from $(hostname) " ||
        die "no greeting with this machine's name: $(cat sent)"
}

test_mail_authority() {
    mail_with_certificate
    grep -e '-addext basicConstraints=CA:FALSE' sent || die "no advice: $(cat sent)"
}

test_editor() {
    cluster 1
    schedcli export --schema >schema.json
    schedcli enqueue -f "$top/examples/tasks.yaml"
    schedcli export >exported.yaml
    configuration reference/tasks yaml >one.yaml

    printf '%s\n' 'tasks: [{action: {sample: ok}}]' --- \
        '{schedule: {every: 1h, calendar: c}, action: {sample: ok}}' --- >several.yaml
    echo '{action: {sampel: ok}}' >a.yaml
    echo '[{action: {sample: ok}, policy: {retries: 3}}]' >b.yaml
    echo 'tasks: [{action: {sample: ok}, shedule: {}}]' >c.yaml

    timeout $TIMEOUT_S python3 "$top/tests/neighbours/editor.py" schema.json \
        "$top/examples/tasks.yaml" ./*.yaml >complaints
    printf '%s.yaml: Property %s is not allowed.\n' a sampel b retries c shedule | diff - complaints
}

test_grpcurl() {
    cluster 1
    local command
    command=$(localized docs/reference/http.md | grep -A1 '^grpcurl')
    ln -s "$top/proto" proto
    [[ $(SCHED_TOKEN=$token bash -c "$command" 2>&1) =~ Code:\ NotFound ]] ||
        die "an unknown task is not NotFound"
    [[ $(SCHED_TOKEN=x bash -c "$command" 2>&1) =~ Code:\ Unauthenticated ]] ||
        die "a wrong token is not Unauthenticated"
    schedcli enqueue --name first --sample ok
    SCHED_TOKEN=$token bash -c "${command/: 42/: 1}" | grep '"first"'
}

test_python() {
    cluster 1
    openapi-python-client generate --path "$top/docs/openapi.json" --meta none \
        --output-path generated --fail-on-warning
    SCHED_TOKEN=$token PYTHONPATH=. \
        "$tools/python/bin/python" "$top/tests/neighbours/calls.py" python "https://${client[1]}/v1"
}

test_typescript() {
    cluster 1
    ln -s "$tools/node_modules" node_modules
    openapi-typescript "$top/docs/openapi.json" --default-non-nullable false --output api.d.ts
    SCHED_TOKEN=$token \
        python3 "$top/tests/neighbours/calls.py" typescript "https://${client[1]}/v1" >calls.mts
    tsc --strict --skipLibCheck --module nodenext --target es2022 calls.mts
    NODE_EXTRA_CA_CERTS=cluster.crt node calls.mjs
}

start_alertmanager() {
    echo '{route: {receiver: none}, receivers: [{name: none}]}' >alertmanager.yaml
    # Debian's build reads its templates from a fixed path.
    helper unshare --map-root-user --mount \
        sh -c 'mount --bind "$0" /usr/share && exec "$@"' "$tools/debian/usr/share" \
        prometheus-alertmanager --config.file alertmanager.yaml --storage.path alerts \
        --web.listen-address "$manager" --cluster.listen-address=
}

firing() {
    curl -sS "http://$manager/api/v2/alerts?filter=job%3Dcron" |
        jq -e --arg name "$1" 'any(.labels.alertname == $name)'
}

# The critical alerts reach Alertmanager when all nodes die at once, and the job has another name.
# The targets have the label `namespace`, as with the Prometheus Operator, and a task of the same
# name in another namespace is well.
test_alerts() {
    cluster 3
    manager=127.0.0.1:$(free_port)
    schedcli enqueue --name backup --sample fail
    schedcli enqueue --name backup --namespace wiki --every 1s --sample ok

    echo "$token" >sched.token
    cp cluster.crt sched.crt
    cp "$top/deploy/observability/rules.yaml" .
    {
        localized deploy/observability/prometheus.yaml |
            sed 's/job_name: sched/job_name: cron/; /- targets:/a\        labels: {namespace: ops}'
        echo "global: {scrape_interval: 1s, evaluation_interval: 1s}"
        echo "alerting: {alertmanagers: [{static_configs: [{targets: ['$manager']}]}]}"
    } >prometheus.yaml

    start_alertmanager
    helper prometheus --config.file prometheus.yaml --storage.tsdb.path series \
        --web.listen-address 127.0.0.1:0
    eventually "the task has a problem" firing SchedTaskProblem
    if firing SchedNoLeader; then die "an alert for a cluster with a leader"; fi

    kill -KILL "${pid[@]:1:3}"
    eventually "the cluster is missed" firing SchedNoLeader
    firing SchedTaskProblem
}

# Submits a task that prints a line of 3,000 characters and fails until the file `mended` exists,
# and runs it.
fail_backup() {
    chmod 755 "$work"
    schedcli enqueue --name backup --manual -- \
        /bin/sh -c "printf '%03000d C:\\\\new is full\n' 0; test -e $work/mended"
    schedcli run backup
}

alerts_are() { curl -sS "http://$manager/api/v2/alerts" | jq -e "$1"; }

# A problem fires, fires again after Alertmanager has forgotten it, and is resolved.
test_channel_alertmanager() {
    cluster 3
    manager=127.0.0.1:$(free_port)
    start_alertmanager
    schedcli channel set pager "http://$manager" --format alertmanager
    schedcli config set notify=pager
    fail_backup

    local fires='length == 1 and .[0].labels.name == "backup" and
        (.[0].annotations.description | endswith("is full"))'
    eventually "the alert fires" alerts_are "$fires"

    kill -KILL "${pid[-1]}"
    wait "${pid[-1]}" || true
    start_alertmanager
    eventually "the alert is repeated" alerts_are "$fires"

    touch mended
    schedcli run backup --wait
    eventually "the alert is resolved" alerts_are 'length == 0'
    schedcli channel test pager
}

pushes_are() { curl -sS "http://$push/ops/json?poll=1" | jq -se "$1"; }
mails_are() { curl -sS "http://$inbox/api/v1/messages" | jq -e "$1"; }

# One failure and then a hundred arrive as readable messages.
test_channel_ntfy_and_mail() {
    push=127.0.0.1:$(free_port) inbox=127.0.0.1:$(free_port)
    SCHED_SMTP_RELAY=127.0.0.1:$(free_port)
    export SCHED_SMTP_RELAY SCHED_SMTP_TLS=none SCHED_SMTP_FROM=sched@example.org
    helper ntfy serve --listen-http "$push" --visitor-request-limit-exempt-hosts 127.0.0.1
    helper mailpit --smtp "$SCHED_SMTP_RELAY" --listen "$inbox" --disable-version-check \
        --smtp-disable-rdns
    SCHED_WEB_URL=https://127.0.0.1:7400 cluster 1

    schedcli channel set phone "http://$push/ops" --format ntfy
    schedcli channel set mail mailto:ops@example.org
    schedcli config set notify=phone,mail

    fail_backup
    eventually "ntfy has it" pushes_are \
        '.[0] | (.message | contains("C:\\new is full")) and (.click | endswith("/ui/runs/1:1"))'
    pushes_are '.[0] | .title == "sched backup" and .tags == ["rotating_light"]'

    eventually "the mail arrives" mails_are '.messages[0].Subject | startswith("backup failed at")'
    curl -sS "http://$inbox/api/v1/message/latest" | jq -e '.Text | contains("C:\\new is full")'
    # Exim refuses a line above 998 bytes, which Mailpit accepts.
    [ "$(curl -sS "http://$inbox/api/v1/message/latest/raw" | wc -L)" -lt 998 ] ||
        die "a line of the mail is too long"

    schedcli shutdown
    jq -n '[range(100) |
        {name: "job-\(.)", action: {command: ["/bin/sh", "-c", "printf %0500d 0; exit 1"]}}]' |
        schedcli enqueue -f -
    schedcli start
    eventually "ntfy has all" pushes_are '.[1:] | length <= 3 and
        ([.[].message | capture("(?<n>[0-9]+) new").n | tonumber] | add) == 100'
}

# The libraries of Slack and Microsoft accept the messages. Their services cannot run here.
test_channel_chats() {
    SCHED_WEB_URL=https://127.0.0.1:7400 cluster 1
    port=$(free_port)
    helper "$tools/python/bin/python" "$top/tests/neighbours/chats.py" "$port" "$tools"
    for format in slack teams; do
        schedcli channel set $format "http://127.0.0.1:$port/$format" --format $format
        eventually "a test message for $format is valid" schedcli channel test $format
    done

    schedcli config set notify=slack,teams
    fail_backup
    for format in slack teams; do
        eventually "a failure for $format is valid" grep -q 'is full' $format.json
    done
}

# One test, in a folder of its own. Not in a function, whose variables would be gone before the trap
# runs.
if [ "${1:-}" = --run ]; then
    work=$(mktemp -d "${TMPDIR:-/tmp}/sched-neighbours.XXXXXX")
    . scripts/nodes.sh
    trap 'status=$?; stop_nodes; [ $status = 0 ] || show_logs; rm -rf "$work"; exit $status' EXIT
    cd "$work"
    "test_$2"
    exit
fi

for program in micromamba apt-get npm jq haproxy; do
    command -v $program >/dev/null ||
        { echo "NOT RUN: $program is missing"; [ "${CI:-}" != true ]; exit; }
done

install_tools
"$tools/python/bin/pip" install --quiet --disable-pip-version-check ./clients/python

[ $# -gt 0 ] || set -- $(compgen -A function test_ | sed 's/^test_//')
failed=0
for name in "$@"; do
    start=$SECONDS
    if output=$("$top/tests/neighbours/run.sh" --run "$name" 2>&1); then
        echo "ok      $name, $((SECONDS - start)) s"
    else
        printf 'FAILED  %s, %d s\n%s\n' "$name" $((SECONDS - start)) "$output"
        failed=1
    fi
done
exit $failed
