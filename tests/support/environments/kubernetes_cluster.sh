#!/bin/bash
# Starts a single-node Kubernetes cluster and a registry in the current directory, and prints "ready".
# kubernetes_cluster.py runs this in new namespaces. $1 is the cgroup for pods, and box.tar is the pause image.
set -eu
here=$PWD
hostname lab
soon() { for _ in $(seq 300); do "$@" >/dev/null 2>&1 && return; sleep 1; done; "$@"; }
for directory in /run /var/log; do mount -t tmpfs tmpfs $directory; done
mkdir lib && mount --bind lib /var/lib

# The kubelet writes these settings of the whole kernel, so it gets ordinary files instead.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
  kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
  file=$(mktemp -p .)
  echo "${setting#*=}" >"$file"
  [ ! -e "/proc/sys/${setting%=*}" ] || mount --bind "$file" "/proc/sys/${setting%=*}"
done
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
  mkdir "/sys/fs/cgroup/$1"
else
  for hierarchy in /sys/fs/cgroup/*/; do mkdir -p "$hierarchy$1"; done
  for name in cpus mems; do cat /sys/fs/cgroup/cpuset/cpuset.$name >"/sys/fs/cgroup/cpuset/$1/cpuset.$name"; done
fi
mount --make-rshared /

# There is no kube-proxy, so the API server listens on its service address itself.
ip link set lo up
ip address add 10.96.0.1/32 dev lo
ip address add 192.88.99.1/32 dev lo # The registry.
ip link add eth0 type veth peer name eth1
ip address add 10.9.0.1/24 dev eth0
ip link set eth0 up
ip link set eth1 up
ip route add default dev eth0

openssl genrsa -out accounts.key 2048 2>/dev/null
echo 'admin,admin,1,system:masters' >tokens.csv
cat >admin.conf <<END
{apiVersion: v1, kind: Config, current-context: c, users: [{name: u, user: {token: admin}}],
 clusters: [{name: c, cluster: {server: "https://10.96.0.1", insecure-skip-tls-verify: true}}],
 contexts: [{name: c, context: {cluster: c, user: u, namespace: colla}}]}
END
mkdir cni
cat >cni/10.conflist <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "ptp",
 "ipam": {"type": "host-local", "subnet": "10.88.0.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
cat >containerd.toml <<END
version = 2
root = "$here/containerd"
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/taken:latest"
restrict_oom_score_adj = true
disable_hugetlb_controller = true
disable_apparmor = true
cni = { bin_dir = "/usr/lib/cni", conf_dir = "$here/cni" }
registry.mirrors."192.88.99.1:5000".endpoint = ["http://192.88.99.1:5000"]
END
cat >kubelet.yaml <<END
---
{apiVersion: kubelet.config.k8s.io/v1beta1, kind: KubeletConfiguration, failSwapOn: false, cgroupRoot: /$1,
 enforceNodeAllocatable: [], oomScoreAdj: 0, authorization: {mode: AlwaysAllow}, resolvConf: "",
 authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}, makeIPTablesUtilChains: false,
 evictionHard: {memory.available: 10Mi}, imageGCHighThresholdPercent: 100, volumePluginDir: $here/plugins,
 containerRuntimeEndpoint: "unix:///run/containerd/containerd.sock"}
END
cat >registry.yaml <<END
{version: 0.1, http: {addr: "192.88.99.1:5000"},
 storage: {filesystem: {rootdirectory: $here/registry}, delete: {enabled: true}}}
END

export KUBECONFIG=$here/admin.conf HOME=$here
docker-registry serve registry.yaml >registry.log 2>&1 &
etcd --data-dir /run/etcd >etcd.log 2>&1 &
containerd --config containerd.toml >containerd.log 2>&1 &
kube-apiserver --etcd-servers=http://127.0.0.1:2379 --secure-port=443 --cert-dir=certs --token-auth-file=tokens.csv \
  --authorization-mode=RBAC --service-cluster-ip-range=10.96.0.0/24 --service-account-issuer=https://lab \
  --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key \
  --kubelet-preferred-address-types=InternalIP >api.log 2>&1 &
soon ctr --namespace k8s.io images import box.tar >&2
soon kubectl get --raw /readyz
kube-controller-manager --kubeconfig admin.conf --leader-elect=false --secure-port=0 \
  --service-account-private-key-file=accounts.key --root-ca-file=certs/apiserver.crt >controllers.log 2>&1 &
kube-scheduler --kubeconfig admin.conf --leader-elect=false --secure-port=0 >scheduler.log 2>&1 &
kubelet --kubeconfig admin.conf --config kubelet.yaml --root-dir "$here/kubelet" --node-ip 10.9.0.1 \
  >kubelet.log 2>&1 &
soon kubectl wait --for=condition=Ready node/lab --timeout=1s

# There is no storage provisioner, so the node's claim gets this volume.
install -d -o 60842 -g 60842 data
kubectl apply -f - >&2 <<END
---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: data},
 spec: {capacity: {storage: 10Gi}, accessModes: [ReadWriteOnce], hostPath: {path: $here/data}}}
END
echo ready
wait
