#!/usr/bin/env bash
# Runs Kubernetes on one machine, inside namespaces that have no link to the outside.
#
#   kubernetes.sh images                builds the Dockerfile of this checkout, and the other images
#   kubernetes.sh build TAG DIRECTORY   builds the Dockerfile of another checkout
#   kubernetes.sh save_image NAME:TAG DIRECTORY   builds any Dockerfile as localhost/NAME:TAG
#   kubernetes.sh up                    starts an empty cluster with three machines
#   kubernetes.sh run COMMAND...        runs a command, such as kubectl or helm, in its network
#   kubernetes.sh disks                 replaces the volumes that were released
#   kubernetes.sh down                  ends all processes, and removes the namespaces and cgroups
#
# It needs root, cgroup v1, and what scripts/install/pods installs. README.md explains the rest.
set -euo pipefail
SELF=$(readlink -f "$0")
ROOT=${SELF%/tests/suites/pods/*}
SITE=$(readlink -f "$ROOT/build/pods")
VERSION=$(sed -n 's/^appVersion: //p' "$ROOT/deploy/helm/rendezvous/Chart.yaml")
RUN=$SITE/run NODES=3 HUB=10.77.0.1
CONTROLLERS="cpu cpuacct cpuset memory devices freezer blkio pids systemd"
export SITE PATH=$SITE/tools/bin:$PATH:/usr/sbin KUBECONFIG=$RUN/kubeconfig KUBECACHEDIR=$RUN/cache
export HELM_CACHE_HOME=$RUN/helm HELM_CONFIG_HOME=$RUN/helm HELM_DATA_HOME=$RUN/helm
export AWS_EC2_METADATA_DISABLED=true
unset http_proxy https_proxy HTTP_PROXY HTTPS_PROXY

# Podman, without a network, and with its files in SITE.
podman_here() {
  mkdir -p "$SITE/podman/lib" "$SITE/podman/tmp"
  BUILDAH_ISOLATION=chroot BUILDAH_FORMAT=docker TMPDIR=$SITE/podman/tmp \
    unshare --net --mount sh -ec '
    mount -t tmpfs none /run; mount -t tmpfs none /dev/shm; mount --bind "$SITE/podman/lib" /var/lib
    printf "%s\n" "[containers]" "cgroups=\"disabled\"" \
      "default_ulimits=[\"nofile=4096:4096\",\"nproc=4096:4096\"]" >/run/c.conf
    CONTAINERS_CONF=/run/c.conf exec podman --storage-driver overlay --cgroup-manager cgroupfs \
      --events-backend none "$@"' - "$@"
}

# save_image NAME:TAG DIRECTORY [FLAG...]: builds an image into a file, which the machines load.
save_image() {
  local file=$SITE/images/${1/:/-}.tar
  podman_here build -q --pull-never --layers=false --network host -v "$SITE/wheels:/wheels:ro" \
    --tag "localhost/$1" "${@:3}" "$2"
  rm -f "$file.part" && podman_here save -q --output "$file.part" "localhost/$1"
  mv "$file.part" "$file"
}

build() { save_image "rendezvous-raft:$1" "$2" --build-arg PYTHON=localhost/debian; }

images() {
  rm -rf "$SITE"/{images,podman,machines} && mkdir -p "$SITE/images" "$SITE/pause"
  podman_here import -q --change 'ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin' \
    "$SITE/debian.tar" localhost/debian
  cat >"$SITE/pause/pause.c" <<'C'
#include <signal.h>
#include <unistd.h>
static void end(int number) { _exit(0); }
int main(void) {
  signal(SIGTERM, end); signal(SIGINT, end); signal(SIGCHLD, SIG_IGN);
  for (;;) pause();
}
C
  gcc -static -Os -o "$SITE/pause/pause" "$SITE/pause/pause.c"
  printf 'FROM scratch\nCOPY pause /\nUSER 65535:65535\nENTRYPOINT ["/pause"]\n' \
    >"$SITE/pause/Dockerfile"
  save_image pause:1 "$SITE/pause"
  build "$VERSION" "$ROOT"
  save_image shop:1 "${SELF%/*}/pod_shop_image" \
    --build-arg "BASE=localhost/rendezvous-raft:$VERSION"
}

# Moves this shell into the cgroup NAME below its present one, so the caller's limits still apply.
descend() {
  for one in $CONTROLLERS; do
    parent=/sys/fs/cgroup/$one$(sed -nE "s/^[0-9]+:(name=)?$one:(.*)/\2/p" /proc/self/cgroup)
    mkdir -p "$parent/$1"
    if [ "$one" = cpuset ]; then
      for file in cpus mems; do cat "$parent/cpuset.$file" >"$parent/$1/cpuset.$file"; done
    fi
    # The group competes with single processes, but contains dozens.
    if [ "$one" = cpu ]; then echo 4096 >"$parent/$1/cpu.shares"; fi
    echo $BASHPID >"$parent/$1/cgroup.procs"
    echo "$parent/$1" >>"$RUN/cgroups"
  done
}

site() { # the first process of the namespaces
  descend rendezvous-pods
  mount -t tmpfs none /run
  ip link set lo up
  ip link add hub type bridge && ip address add $HUB/24 dev hub && ip link set hub up
  sysctl -qw net.ipv4.ip_forward=1
  cd "$RUN"
  etcd --data-dir etcd --listen-client-urls http://127.0.0.1:24379 \
    --advertise-client-urls http://127.0.0.1:24379 --listen-peer-urls http://127.0.0.1:24380 \
    >etcd.log 2>&1 &
  kube-apiserver --etcd-servers http://127.0.0.1:24379 --bind-address $HUB \
    --advertise-address $HUB --secure-port 24443 --tls-cert-file api.pem \
    --tls-private-key-file api.key --token-auth-file tokens --authorization-mode RBAC \
    --service-account-key-file api.key --service-account-signing-key-file api.key \
    --service-account-issuer pods --service-cluster-ip-range 10.79.0.0/24 \
    --kubelet-preferred-address-types InternalIP >api.log 2>&1 &
  until kubectl get --raw /readyz >/dev/null 2>&1; do sleep 1; done
  kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0 \
    --service-account-private-key-file api.key --root-ca-file api.pem \
    --flex-volume-plugin-dir flex >controllers.log 2>&1 &
  kube-scheduler --kubeconfig kubeconfig --leader-elect=false --secure-port 0 >scheduler.log 2>&1 &
  cat >Corefile <<CORE
cluster.local {
  bind $HUB
  kubernetes cluster.local {
    kubeconfig $RUN/kubeconfig pods
    ttl 5
  }
  cache 30
}
. {
  bind $HUB
  template ANY ANY {
    rcode NXDOMAIN
  }
}
CORE
  coredns -conf Corefile >dns.log 2>&1 &
  for n in $(seq "$NODES"); do
    ip netns add "m$n"
    ip link add "m$n" type veth peer name eth0 netns "m$n" && ip link set "m$n" master hub up
    ip -n "m$n" link set lo up && ip -n "m$n" link set eth0 up
    ip -n "m$n" address add "10.77.0.1$n/24" dev eth0 && ip -n "m$n" route add 10.79.0.0/24 via $HUB
    ip route add "10.78.$n.0/24" via "10.77.0.1$n"
    for other in $(seq "$NODES"); do
      [ "$other" = "$n" ] || ip -n "m$n" route add "10.78.$other.0/24" via "10.77.0.1$other"
    done
    (descend "m$n" && exec nsenter --net="/run/netns/m$n" \
      unshare --mount --uts --ipc --cgroup --pid --fork --mount-proc "$SELF" machine "$n") \
      >"m$n.log" 2>&1 &
  done
  wait
}

machine() {
  n=$1 home=$SITE/machines/m$1
  hostname "m$n"
  rm -rf "$home/lib" "$home/log" && mkdir -p "$home"/{lib,log,cni,containerd}
  mount -t tmpfs none /run && mount --bind "$home/lib" /var/lib && mount --bind "$home/log" /var/log
  umount -R /sys/fs/cgroup && mount -t sysfs none /sys && mount -t tmpfs none /sys/fs/cgroup
  for one in $CONTROLLERS; do
    mkdir "/sys/fs/cgroup/$one" && mount -t cgroup -o "${one/systemd/none,name=systemd}" cgroup \
      "/sys/fs/cgroup/$one"
  done
  # The kubelet would set these for the whole kernel, and read the kernel's log. It gets private
  # files instead.
  for pair in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=$(mktemp -p /run) && echo "${pair#*=}" >"$file"
    mount --bind "$file" "/proc/sys/${pair%=*}"
  done
  mount --bind /dev/null /dev/kmsg
  mount --make-rshared /
  sysctl -qw net.ipv4.ip_forward=1 net.bridge.bridge-nf-call-iptables=1
  cd "$home"
  cat >cni/10-pods.conflist <<JSON
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "cni0",
  "isDefaultGateway": true, "hairpinMode": true,
  "ipam": {"type": "host-local", "subnet": "10.78.$n.0/24"}}]}
JSON
  cat >containerd.toml <<TOML
version = 2
root = "$home/containerd"
[plugins."io.containerd.internal.v1.opt"]
path = "$home/lib/opt"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
restrict_oom_score_adj = true # pods get no advantage over other processes of the machine
disable_apparmor = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "$home/cni"}
TOML
  cat >kubelet.yaml <<YAML
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
cgroupDriver: cgroupfs
clusterDNS: [$HUB]
clusterDomain: cluster.local
resolvConf: ""
protectKernelDefaults: true
failSwapOn: false
oomScoreAdj: 0
maxOpenFiles: $(ulimit -Hn)
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: "0%", nodefs.available: "0%", imagefs.available: "0%"}
volumePluginDir: $home/lib/flex
YAML
  containerd --config containerd.toml >log/containerd.log 2>&1 &
  until ctr version >/dev/null 2>&1; do sleep 0.5; done
  for old in $(ctr -n k8s.io containers list -q); do
    ctr -n k8s.io containers delete "$old" || true
  done
  (while :; do # also loads images that are built later
    for file in "$SITE"/images/*.tar; do
      stamp=containerd/$(basename "$file").loaded
      [ "$stamp" -nt "$file" ] || { ctr -n k8s.io images import "$file" && touch "$stamp"; } || true
    done
    touch /run/loaded && sleep 5
  done) &
  until [ -e /run/loaded ]; do sleep 1; done
  kube-proxy --kubeconfig "$KUBECONFIG" --cluster-cidr 10.78.0.0/16 --oom-score-adj 0 \
    --conntrack-max-per-core 0 --conntrack-tcp-timeout-established 0 \
    --conntrack-tcp-timeout-close-wait 0 >log/proxy.log 2>&1 &
  kubelet --config kubelet.yaml --kubeconfig "$KUBECONFIG" --node-ip "10.77.0.1$n" \
    --node-labels "topology.kubernetes.io/zone=z$n" >log/kubelet.log 2>&1 &
  wait
}

run() { nsenter --target "$(cat "$RUN/pid")" --net "$@"; }

disks() { # empty disks as a cloud makes them: they belong to root, and have a lost+found
  exec 9>"$RUN/disks.lock" && flock 9
  known=$(run kubectl get pv -o 'custom-columns=:metadata.name,:status.phase' --no-headers)
  old=$(awk '$2 == "Released" { print $1 }' <<<"$known")
  [ -z "$old" ] || run kubectl delete pv $old --wait=false >/dev/null
  for name in $old; do rm -rf "${RUN:?}/disks/$name"; done
  { echo '{"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass",
      "provisioner": "kubernetes.io/no-provisioner", "allowVolumeExpansion": true,
      "metadata": {"name": "disk",
        "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}}'
    for _ in $(seq $((25 - $(grep -c Available <<<"$known" || true)))); do
      name=d$(openssl rand -hex 4)
      mkdir -p "$RUN/disks/$name" && mkdir -m 700 "$RUN/disks/$name/lost+found"
      echo '{"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "'"$name"'"},
        "spec": {"storageClassName": "disk", "capacity": {"storage": "10Gi"},
        "accessModes": ["ReadWriteOnce"], "local": {"path": "'"$RUN/disks/$name"'"},
        "nodeAffinity": {"required": {"nodeSelectorTerms":
        [{"matchExpressions": [{"key": "kubernetes.io/os", "operator": "Exists"}]}]}}}}'
    done; } | run kubectl apply -f - >/dev/null
}

up() {
  down && mkdir -p "$RUN" && cd "$RUN"
  openssl req -x509 -newkey rsa:2048 -nodes -days 30 -subj /CN=pods \
    -addext "subjectAltName=IP:$HUB,IP:10.79.0.1" -keyout api.key -out api.pem 2>/dev/null
  token=$(openssl rand -hex 16) && echo "$token,admin,admin,system:masters" >tokens
  { kubectl config set-cluster pods --server "https://$HUB:24443" --certificate-authority api.pem \
    --embed-certs
    kubectl config set-credentials admin --token "$token"
    kubectl config set-context pods --cluster pods --user admin &&
      kubectl config use-context pods; } >/dev/null
  setsid unshare --net --mount --pid --fork --kill-child --mount-proc "$SELF" site </dev/null \
    >site.log 2>&1 &
  echo $! >pid && sleep 3
  for _ in $(seq 150); do
    if [ "$(run kubectl get nodes --no-headers 2>/dev/null | grep -c ' Ready')" = "$NODES" ]; then
      disks
      run kubectl get nodes && return
    fi
    sleep 2
  done
  echo "the machines did not become ready; see $RUN and $SITE/machines/*/log" >&2 && exit 2
}

down() {
  if [ -e "$RUN/pid" ] && grep -qsF "$SELF" "/proc/$(cat "$RUN/pid")/cmdline"; then
    kill -KILL "$(cat "$RUN/pid")"
  fi
  if [ -e "$RUN/cgroups" ]; then
    for group in $(grep '/rendezvous-pods$' "$RUN/cgroups"); do
      for _ in $(seq 60); do
        [ -d "$group" ] || break
        find "$group" -depth -type d -exec rmdir {} + 2>/dev/null || sleep 0.5
      done
      [ ! -d "$group" ] || { echo "$group is still in use" >&2 && exit 2; }
    done
  fi
  rm -rf "$RUN"
}

case ${1:-} in
  images | build | save_image | up | disks | down | site | machine) "$@" ;;
  run) exec nsenter --target "$(cat "$RUN/pid")" --net "${@:2}" ;;
  *) sed -n '2,/^[^#]/s/^# \?//p' "$SELF" && exit 2 ;;
esac
