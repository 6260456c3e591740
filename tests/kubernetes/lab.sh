#!/usr/bin/env bash
# A real Kubernetes with one machine, in namespaces of its own. Needs root, and no image registry.
#
#   lab.sh missing                 prints what this machine lacks
#   lab.sh up                      installs the programs (once) and starts a new, empty cluster
#   eval "$(lab.sh env)"           puts kubectl, helm, rclone and ctr for this cluster into the PATH
#   lab.sh image NAME ROOT [JSON]  makes and imports an image from a folder or tar file; JSON is its
#                                  config, as {"User":"7400"}
#   lab.sh run COMMAND...          runs a command in the network of the cluster, where it reaches
#                                  pods and Services
#   lab.sh stop|start PART         etcd, apiserver, controller-manager, scheduler, kubelet, proxy or
#                                  coredns
#   lab.sh down                    ends everything and deletes the data; keeps the programs
#
#   KUBE_LAB=FOLDER                data and logs; the programs are in .tools/kubernetes
#
# Its network has no way out. CoreDNS caches for 30 s, as with kubeadm. NetworkPolicies are stored,
# but not enforced.
set -euo pipefail

SELF=$(readlink -f "${BASH_SOURCE[0]}")
TOP=$(realpath "${SELF%/*}/../..")
export KUBE_LAB=${KUBE_LAB:-$TOP/target/kubernetes}
TOOLS=$(realpath -m "$TOP/.tools/kubernetes") STATE=$KUBE_LAB/state
export PATH=$TOOLS/bin:$TOOLS/conda/bin:$TOOLS/debian/usr/bin:$PATH KUBECONFIG=$STATE/admin.conf
# These addresses exist only in the network namespace of the lab.
NODE=10.200.0.1 DNS=10.200.0.10 PODS=10.244.0.0/24 SERVICES=10.96.0.0/16
CONTROLLERS="cpu cpuacct cpuset memory devices freezer blkio pids systemd"
PARTS="etcd apiserver containerd controller-manager scheduler kubelet proxy coredns"

fail() { echo "lab: $*" >&2; exit 1; }

# Waits up to five minutes for a command to succeed.
await() {
    local end=$((SECONDS + 300))
    until "$@" >/dev/null 2>&1; do
        [ $SECONDS -lt $end ] || fail "no success of '$*'; the logs are in $STATE/log"
        sleep 1
    done
}

# The first process of the lab. A process id alone may have been used again, so its start time must
# match, too.
init_pid() {
    local pid started
    { read -r pid started <"$STATE/init"; } 2>/dev/null || return 1
    [ "$(cut -d' ' -f22 "/proc/$pid/stat" 2>/dev/null)" = "$started" ] && echo "$pid"
}

install_tools() {
    [ -e "$TOOLS/ready" ] && return

    rm -rf "$TOOLS"
    mkdir -p "$TOOLS"/{bin,debs,debian,pause}
    micromamba create -q -y -p "$TOOLS/conda" -c conda-forge kubernetes-{server,node,client}=1.34 \
        kubernetes-helm=4 etcd cni-plugins runc coredns rclone

    # Unpacked, not installed: the package of containerd would start a service.
    (cd "$TOOLS/debs" && apt-get -qq download containerd busybox-static iptables libip4tc2 \
        libip6tc2 libxtables12 libnftnl11 libmnl0 libnetfilter-conntrack3 libnfnetlink0 \
        2>/dev/null) || fail "apt-get download failed; run apt-get update"

    local deb name libraries=$TOOLS/debian/usr/lib/$(uname -m)-linux-gnu
    for deb in "$TOOLS"/debs/*.deb; do dpkg -x "$deb" "$TOOLS/debian"; done
    for name in ip{,6}tables{,-save,-restore}; do
        printf '#!/bin/sh\nLD_LIBRARY_PATH=%s XTABLES_LIBDIR=%s/xtables exec %s %s "$@"\n' \
            "$libraries" "$libraries" "$TOOLS/debian/usr/sbin/xtables-nft-multi" "$name" \
            >"$TOOLS/bin/$name"
        chmod +x "$TOOLS/bin/$name"
    done

    # The first process of every pod. It collects orphans and ends on a signal.
    gcc -static -Os -s -x c -o "$TOOLS/pause/pause" - <<'C'
#include <signal.h>
#include <unistd.h>
static void end(int number) { _exit(0); }
int main(void) {
    signal(SIGTERM, end); signal(SIGINT, end); signal(SIGCHLD, SIG_IGN);
    for (;;) pause();
}
C

    mkdir -p "$TOOLS"/busybox/{bin,etc,tmp}
    chmod 1777 "$TOOLS/busybox/tmp"
    cp "$TOOLS/debian/bin/busybox" "$TOOLS/busybox/bin/"
    for name in $("$TOOLS/busybox/bin/busybox" --list); do
        [ "$name" = busybox ] || ln -s busybox "$TOOLS/busybox/bin/$name"
    done

    touch "$TOOLS/ready"
}

write_settings() {
    cd "$STATE"
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30 -subj /CN=lab \
        -keyout ca.key -out ca.crt 2>/dev/null
    certificate() {
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30 -subj "$2" \
            -keyout "$1.key" -out "$1.crt" -CA ca.crt -CAkey ca.key \
            -addext basicConstraints=CA:FALSE -addext "$3" 2>/dev/null
    }
    certificate server /CN=apiserver \
        "subjectAltName=IP:$NODE,IP:10.96.0.1,DNS:kubernetes,DNS:kubernetes.default.svc"
    certificate admin /O=system:masters/CN=admin extendedKeyUsage=clientAuth
    openssl genrsa -out accounts.key 2048 2>/dev/null

    cat >admin.conf <<END
apiVersion: v1
kind: Config
clusters: [{name: lab,
  cluster: {server: "https://$NODE:6443", certificate-authority: $STATE/ca.crt}}]
users: [{name: admin, user: {client-certificate: $STATE/admin.crt, client-key: $STATE/admin.key}}]
contexts: [{name: lab, context: {cluster: lab, user: admin}}]
current-context: lab
END
    chmod 600 admin.conf

    cat >containerd.toml <<END
version = 2
[plugins."io.containerd.internal.v1.opt"]
path = "/var/lib/containerd-opt"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/pause:latest"
restrict_oom_score_adj = true
disable_apparmor = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "$TOOLS/conda/lib/cni"
conf_dir = "$STATE/cni"
END

    cat >cni/lab.conflist <<END
{"cniVersion": "1.0.0", "name": "lab",
  "plugins": [{"type": "bridge", "bridge": "cni0", "isDefaultGateway": true, "hairpinMode": true,
  "ipam": {"type": "host-local", "subnet": "$PODS"}}]}
END

    cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {x509: {clientCAFile: $STATE/ca.crt}}
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
clusterDNS: [$DNS]
clusterDomain: cluster.local
resolvConf: ""
cgroupDriver: cgroupfs
failSwapOn: false
protectKernelDefaults: true
oomScoreAdj: $(cat /proc/self/oom_score_adj)
maxOpenFiles: $(ulimit -Hn)
volumePluginDir: /var/lib/volume-plugins
evictionHard: {memory.available: "0%", nodefs.available: "0%", nodefs.inodesFree: "0%",
  imagefs.available: "0%"}
imageGCHighThresholdPercent: 100
END

    # The settings of kubeadm, without an upstream server.
    cat >Corefile <<END
.:53 {
    bind $DNS
    errors
    kubernetes cluster.local in-addr.arpa ip6.arpa {
        kubeconfig $STATE/admin.conf lab
        pods insecure
        ttl 30
    }
    cache 30
}
END

    local name
    for name in kubectl helm rclone; do
        printf '#!/bin/sh\nKUBE_LAB=%s exec %s run %s "$@"\n' "$KUBE_LAB" "$SELF" \
            "$TOOLS/conda/bin/$name" >"bin/$name"
    done
    printf '#!/bin/sh\nKUBE_LAB=%s exec %s enter %s -n k8s.io "$@"\n' "$KUBE_LAB" "$SELF" \
        "$TOOLS/debian/usr/bin/ctr" >bin/ctr
    chmod +x bin/*
}

part() {
    cd "$STATE"
    case $1 in
        etcd) exec etcd --data-dir /var/lib/etcd --unsafe-no-fsync --log-level warn ;;
        apiserver) exec kube-apiserver --etcd-servers http://127.0.0.1:2379 \
            --advertise-address $NODE --service-cluster-ip-range $SERVICES \
            --tls-cert-file server.crt --tls-private-key-file server.key \
            --client-ca-file ca.crt --authorization-mode RBAC \
            --kubelet-client-certificate admin.crt --kubelet-client-key admin.key \
            --kubelet-preferred-address-types InternalIP \
            --service-account-issuer https://kubernetes.default.svc \
            --service-account-key-file accounts.key \
            --service-account-signing-key-file accounts.key --allow-privileged ;;
        containerd) exec containerd --config containerd.toml --log-level warn ;;
        controller-manager) exec kube-controller-manager --kubeconfig admin.conf \
            --leader-elect=false --secure-port 0 --root-ca-file ca.crt \
            --service-account-private-key-file accounts.key \
            --flex-volume-plugin-dir /var/lib/volume-plugins ;;
        scheduler) exec kube-scheduler --kubeconfig admin.conf --leader-elect=false \
            --secure-port 0 ;;
        kubelet) exec kubelet --kubeconfig admin.conf --config kubelet.yaml --node-ip $NODE ;;
        proxy) exec kube-proxy --kubeconfig admin.conf --cluster-cidr $PODS \
            --conntrack-max-per-core 0 ;;
        coredns) exec coredns -conf Corefile ;;
    esac
}

# Starts a part again whenever it ends, unless it was stopped.
keep() {
    while :; do
        if [ ! -e "/run/stopped-$1" ]; then
            part "$1" >>"$STATE/log/$1.log" 2>&1 &
            echo $! >"/run/$1.pid"
            wait $! || true
        fi
        sleep 1
    done
}

# The first process in the new namespaces.
init() {
    # /proc still belongs to the machine, so it has the id by which the machine knows this process.
    local stat name setting
    read -ra stat </proc/self/stat
    mount -t proc proc /proc

    # cAdvisor and runc would find the cgroups of the machine in the mount table.
    umount --lazy /sys
    mount -t sysfs -o ro sysfs /sys
    mount -t tmpfs tmpfs /sys/fs/cgroup
    # In the cgroup namespace, the subtree of the lab looks like the root.
    for name in $CONTROLLERS; do
        mkdir "/sys/fs/cgroup/$name"
        mount -t cgroup -o "${name/systemd/none,name=systemd}" cgroup "/sys/fs/cgroup/$name"
    done

    mount -t tmpfs tmpfs /run
    mount --bind "$STATE/lib" /var/lib
    mount --bind "$STATE/log" /var/log

    # Kernel settings are read-only, except those of this network namespace. The kubelet reads
    # copies with the values that it wants.
    mount --bind /proc/sys /proc/sys
    mount --bind /proc/sys/net /proc/sys/net
    mount -o remount,bind,ro /proc/sys
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        name=$(mktemp -p /run)
        echo "${setting#*=}" >"$name"
        mount --bind "$name" "/proc/sys/${setting%=*}"
    done

    mount --make-rshared /

    hostname lab
    ip link set lo up
    ip link add lab0 type veth peer name lab1
    ip address add $NODE/24 dev lab0
    ip address add $DNS/24 dev lab0
    ip link set lab0 up
    ip link set lab1 up
    # Service addresses need a route. It leads nowhere.
    ip route add default dev lab0
    echo 1 >/proc/sys/net/ipv4/ip_forward
    echo 1 >/proc/sys/net/bridge/bridge-nf-call-iptables

    echo "${stat[0]} ${stat[21]}" >"$STATE/init"
    for name in $PARTS; do
        [ "$name" != controller-manager ] || await kubectl get --raw /readyz
        keep "$name" &
    done
    wait
}

# Moves this process into new cgroups below its present ones, then into new namespaces.
launch() {
    local name parent group
    for name in $CONTROLLERS; do
        parent=/sys/fs/cgroup/$name$(awk -F: -v name="$name" \
            '$2 == name || $2 == "name=" name {print $3}' /proc/self/cgroup)
        group=${parent%/}/kubernetes-lab-$$
        mkdir "$group"
        echo "$group" >>"$STATE/cgroups"
        [ "$name" != cpuset ] || {
            cat "$parent/cpuset.cpus" >"$group/cpuset.cpus"
            cat "$parent/cpuset.mems" >"$group/cpuset.mems"
        }
        # The weight of ten processes. By default, the whole lab would have that of one.
        [ "$name" != cpu ] || echo 10240 >"$group/cpu.shares"
        echo $$ >"$group/cgroup.procs"
    done

    exec env -i PATH="$PATH" KUBE_LAB="$KUBE_LAB" HOME="$STATE" \
        unshare --net --mount --pid --uts --ipc --cgroup --fork --kill-child bash "$SELF" init
}

image() {
    local name=$1 root=$2 config=${3:-'{}'} work
    work=$(mktemp -d -p "$STATE")
    if [ -d "$root" ]; then
        tar -C "$root" -cf "$work/layer.tar" .
    else
        cp "$root" "$work/layer.tar"
    fi

    printf '{"architecture":"%s","os":"linux","config":%s,
        "rootfs":{"type":"layers","diff_ids":["sha256:%s"]}}' \
        "$(dpkg --print-architecture)" "$config" "$(sha256sum <"$work/layer.tar" | cut -d' ' -f1)" \
        >"$work/config.json"
    printf '[{"Config":"config.json","RepoTags":["%s"],"Layers":["layer.tar"]}]' "$name" \
        >"$work/manifest.json"

    tar -C "$work" -c config.json manifest.json layer.tar |
        "$STATE/bin/ctr" images import - >/dev/null
    rm -rf "$work"
}

missing() {
    local program programs=(openssl ip nsenter unshare)
    [ -e "$TOOLS/ready" ] || programs+=(micromamba apt-get gcc)
    [ "$(id -u)" = 0 ] || { echo "only root can start Kubernetes"; return; }
    [ -d /sys/fs/cgroup/memory ] ||
        { echo "the lab needs the cgroup controllers of version 1"; return; }
    for program in "${programs[@]}"; do
        command -v "$program" >/dev/null || { echo "$program is missing"; return; }
    done
}

up() {
    [ -z "$(missing)" ] || fail "$(missing)"
    ! init_pid >/dev/null || fail "already up"

    down
    install_tools
    mkdir -p "$STATE"/{bin,cni,lib,log,volumes}
    write_settings

    setsid bash "$SELF" launch </dev/null >"$STATE/log/init.log" 2>&1 &
    await "$STATE/bin/ctr" version
    image pause:latest "$TOOLS/pause" '{"Entrypoint":["/pause"],"User":"65535:65535"}'
    image busybox:1 "$TOOLS/busybox" '{"Cmd":["sh"],"Env":["PATH=/bin"]}'

    await "$STATE/bin/kubectl" wait --for condition=Ready node/lab
    await "$STATE/bin/kubectl" get serviceaccount default

    # Volumes of the type `local`, because Kubernetes applies fsGroup to them, and not to hostPath.
    # Each is used only once.
    local number
    {
        echo '{apiVersion: storage.k8s.io/v1, kind: StorageClass,
            provisioner: kubernetes.io/no-provisioner, volumeBindingMode: WaitForFirstConsumer,
            metadata: {name: local,
            annotations: {storageclass.kubernetes.io/is-default-class: "true"}}}'
        for number in $(seq 40); do
            mkdir "$STATE/volumes/$number"
            echo "---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: local-$number},
  spec: {storageClassName: local, capacity: {storage: 100Gi},
  accessModes: [ReadWriteOnce], local: {path: $STATE/volumes/$number},
  nodeAffinity: {required: {nodeSelectorTerms:
    [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}}}"
        done
    } | sed '1i ---' | "$STATE/bin/kubectl" create -f - >/dev/null

    echo "lab: up after $SECONDS s" >&2
}

down() {
    local pid group
    # With the first process, the kernel ends all others, and removes the mounts and the network.
    if pid=$(init_pid); then
        kill -KILL "$pid"
        await test ! -e "/proc/$pid"
    fi

    if [ -e "$STATE/cgroups" ]; then
        while read -r group; do
            [ ! -d "$group" ] || await find "$group" -depth -type d -delete
        done <"$STATE/cgroups"
    fi
    rm -rf --one-file-system "$STATE"
}

command=${1:-help}
shift || true
case $command in
    missing | up | down | image | init | launch) "$command" "$@" ;;
    env) printf 'export KUBE_LAB=%q PATH=%q:"$PATH"\n' "$KUBE_LAB" "$STATE/bin" ;;
    run) pid=$(init_pid) || fail "not up"; exec nsenter --target "$pid" --net "$@" ;;
    enter)
        pid=$(init_pid) || fail "not up"
        exec nsenter --target "$pid" --net --mount --pid --uts --ipc "$@" ;;
    stop)
        "$SELF" enter sh -c 'touch "/run/stopped-$0"; kill -KILL "$(cat "/run/$0.pid")"' \
            "${1:?usage: lab.sh stop PART}" ;;
    start) "$SELF" enter rm -f "/run/stopped-${1:?usage: lab.sh start PART}" ;;
    *) sed -n '2,15s/^# \?//p' "$SELF"; exit 2 ;;
esac
