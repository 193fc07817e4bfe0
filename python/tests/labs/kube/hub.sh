#!/bin/bash
# First process of the hub: the network's bridge, the control plane, DNS and a bucket.
set -euo pipefail
[ $$ = 1 ] || { echo "error: only cluster.py starts this, in new namespaces" >&2; exit 1; }
PATH=$KUBE_TOOLS/bin:$PATH
cd "$HOME"
hostname hub

# No default route and no link to the machine: nothing in the cluster reaches anything outside it.
ip link set lo up
ip link add br0 address 02:00:00:00:00:01 type bridge
ip address add "$HUB_IP/24" dev br0
ip link set br0 up
# The only two service addresses that are needed are the hub's own, so there is no kube-proxy.
ip address add "$API_IP/32" dev lo
ip address add "$DNS_IP/32" dev lo
echo 1 >/proc/sys/net/ipv4/ip_forward  # of this network namespace

mount -t tmpfs -o mode=700 tmpfs etcd  # A busy disk must not slow down the API server.
etcd --data-dir etcd --logger zap --listen-client-urls http://127.0.0.1:2379 \
    --advertise-client-urls http://127.0.0.1:2379 --listen-peer-urls http://127.0.0.1:2380 \
    --initial-advertise-peer-urls http://127.0.0.1:2380 --initial-cluster default=http://127.0.0.1:2380 \
    >log/etcd.log 2>&1 &
# With etcd 3.4, SizeBasedListCostEstimate fills the log with errors.
kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address "$HUB_IP" --secure-port 443 \
    --service-cluster-ip-range 10.96.0.0/24 --allow-privileged --feature-gates SizeBasedListCostEstimate=false \
    --authorization-mode Node,RBAC --enable-admission-plugins NodeRestriction \
    --client-ca-file pki/ca.crt --tls-cert-file pki/apiserver.crt --tls-private-key-file pki/apiserver.key \
    --kubelet-client-certificate pki/admin.crt --kubelet-client-key pki/admin.key \
    --kubelet-preferred-address-types InternalIP \
    --service-account-issuer https://kubernetes.default.svc.cluster.local \
    --service-account-key-file pki/tokens.key --service-account-signing-key-file pki/tokens.key \
    >log/apiserver.log 2>&1 &
MINIO_ROOT_USER=dummy MINIO_ROOT_PASSWORD=dummy-secret MINIO_UPDATE=off MINIO_BROWSER=off \
    minio server --address "$HUB_IP:9000" s3 >log/s3.log 2>&1 &

export KUBECONFIG=pki/admin.conf
kubectl proxy --unix-socket api.sock >log/proxy.log 2>&1 &
until [ -S api.sock ] && kubectl get --raw /readyz >/dev/null 2>&1; do sleep 0.5; done
kube-controller-manager --kubeconfig pki/admin.conf --leader-elect=false --secure-port 0 \
    --root-ca-file pki/ca.crt --service-account-private-key-file pki/tokens.key >log/controllers.log 2>&1 &
kube-scheduler --kubeconfig pki/admin.conf --leader-elect=false --secure-port 0 >log/scheduler.log 2>&1 &
coredns -conf "$(dirname "$0")/etc/Corefile" >log/dns.log 2>&1 &
touch ready
wait -n  # The hub ends if one of its servers does.
