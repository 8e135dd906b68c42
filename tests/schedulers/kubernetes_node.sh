#!/usr/bin/env bash
# A Kubernetes cluster of one node that needs no registry. Only for namespaces.py: it trusts
# everybody who reaches it, and it mounts over system folders.
set -euo pipefail
[ $$ = 1 ] || { echo "$0 must be the first process of new namespaces" >&2; exit 2; }
exec 3>&1 >&2
address=10.88.0.1

hostname node
ip link set lo up
ip link add cni0 type bridge
ip address add $address/24 dev cni0
ip link set cni0 up
ip route add 10.96.0.0/24 dev cni0
echo 1 >/proc/sys/net/ipv4/ip_forward

for folder in /run /var/log /var/lib; do mount -t tmpfs tmpfs $folder; done
# The images go to the disk: with torch's default build they take 11 GB here.
mkdir /var/lib/containerd
mount --bind "$IMAGE_FOLDER" /var/lib/containerd
mkdir /run/sys
mount -t sysfs sysfs /run/sys
for folder in class/net devices/virtual/net; do mount --bind /run/sys/$folder /sys/$folder; done
# The kubelet would set these for the whole machine, unless it reads the values that it wants.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
  kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
  file=$(mktemp -p /run)
  echo "${setting#*=}" >"$file"
  [ ! -e "/proc/sys/${setting%=*}" ] || mount --bind "$file" "/proc/sys/${setting%=*}"
done
mount --make-rshared /

token=$(openssl rand -hex 16)
echo "$token,admin,admin,system:masters" >tokens.csv
openssl genrsa -out accounts.key 2048
cat >"$KUBECONFIG" <<END
apiVersion: v1
kind: Config
clusters: [{name: one, cluster: {server: "https://$address:6443", certificate-authority: certs/apiserver.crt}}]
users: [{name: admin, user: {token: "$token"}}]
contexts: [{name: one, context: {cluster: one, user: admin, namespace: training}}]
current-context: one
END
mkdir cni
cat >cni/pods.conflist <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{
  "type": "bridge", "bridge": "cni0", "isGateway": true, "hairpinMode": true,
  "ipam": {"type": "host-local", "subnet": "10.88.0.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
cat >containerd.toml <<END
version = 2
[plugins."io.containerd.internal.v1.opt"]
path = "/var/lib/containerd-opt"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "$PAUSE_IMAGE"
restrict_oom_score_adj = true
disable_apparmor = true
disable_hugetlb_controller = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "$PWD/cni"}
END
# Pods may request one CPU: what a node of two has left beside Kubernetes' own pods.
cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: cgroupfs
cgroupsPerQOS: false
enforceNodeAllocatable: []
systemReserved: {cpu: "$(($(getconf _NPROCESSORS_ONLN) - 1))"}
failSwapOn: false
oomScoreAdj: 0
imageGCHighThresholdPercent: 100
evictionHard: {imagefs.available: 1Gi}  # not 15 % of the disk of whoever runs this
volumePluginDir: /var/lib/kubelet-plugins
clusterDNS: [$address]
clusterDomain: cluster.local
resolvConf: ""
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
END

start() { "$@" >"$1.log" 2>&1 3>&- & }

start containerd --config containerd.toml
start etcd --data-dir /var/lib/etcd
start kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address $address \
  --advertise-address $address --cert-dir certs --token-auth-file tokens.csv \
  --authorization-mode RBAC --service-cluster-ip-range 10.96.0.0/24 \
  --service-account-issuer https://one.invalid --service-account-key-file accounts.key \
  --service-account-signing-key-file accounts.key --kubelet-preferred-address-types InternalIP
until kubectl get --raw /readyz >/dev/null 2>&1; do
  ((SECONDS < 300)) || { tail kube-apiserver.log; exit 1; }
  sleep 1
done
start kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false \
  --service-account-private-key-file accounts.key --flex-volume-plugin-dir /var/lib/kubelet-plugins
start kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false
start kubelet --kubeconfig "$KUBECONFIG" --config kubelet.yaml --node-ip $address
start kube-proxy --kubeconfig "$KUBECONFIG" --cluster-cidr 10.88.0.0/24 \
  --conntrack-max-per-core 0 --oom-score-adj 0

# In place of CoreDNS: the names of services, and of the pods behind them.
touch /run/hosts
start dnsmasq --keep-in-foreground --conf-file=/dev/null --log-facility=- --no-resolv --no-hosts \
  --local=/#/ --addn-hosts=/run/hosts
dnsmasq=$!
names='{{range .items}}{{$zone := printf "%s.svc.cluster.local" .metadata.namespace}}
{{- if eq .kind "Service"}}{{if ne .spec.clusterIP "None"}}
{{.spec.clusterIP}} {{.metadata.name}}.{{$zone}}{{end}}
{{- else}}{{$service := index .metadata.labels "kubernetes.io/service-name"}}
{{- range .endpoints}}{{if .hostname}}
{{index .addresses 0}} {{.hostname}}.{{$service}}.{{$zone}}{{end}}{{end}}{{end}}{{end}}
'
while sleep 3; do
  kubectl get services,endpointslices -A -o go-template="$names" >/run/hosts.new || continue
  mv /run/hosts.new /run/hosts
  kill -HUP $dnsmasq
done 3>&- &

echo ready >&3
read -r || true
