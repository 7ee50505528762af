//! The add-ons that get a warning, and what replaces each. `docs/guides/check-manifests.md` has the same list.

use super::Marker::{self, Annotation, Api, Chart, Controller, HostPath, Image};

/// An add-on, or one of its features.
pub(super) struct Addon {
    /// What identifies its objects, and those that need it.
    pub patterns: &'static [Marker<'static>],
    /// Why it does not work, and what replaces it.
    pub advice: &'static str,
}

/// The first match decides, so a feature precedes its add-on, and an add-on precedes the paths that it mounts.
pub(super) static ADDONS: &[Addon] = &[
    Addon {
        patterns: &[
            Api("cilium.io", "ciliumnetworkpolicies"),
            Api("cilium.io", "ciliumclusterwidenetworkpolicies"),
            Api("crd.projectcalico.org", "networkpolicies"),
            Api("crd.projectcalico.org", "globalnetworkpolicies"),
            Api("policy.networking.k8s.io", ""),
        ],
        advice: "the policy is not enforced, so it blocks no traffic; write a NetworkPolicy instead",
    },
    Addon {
        patterns: &[Api("cilium.io", "ciliumloadbalancerippools"), Api("cilium.io", "ciliuml2announcement")],
        advice: "it has no effect; put the addresses into the setting load-balancer-pool",
    },
    Addon {
        patterns: &[Api("cilium.io", "ciliumbgp"), Api("crd.projectcalico.org", "bgp")],
        advice: "it has no effect, and hactl has no BGP; put addresses of the machines' subnet into the setting \
                 load-balancer-pool",
    },
    Addon {
        patterns: &[Controller("io.cilium/gateway-controller"), Controller("cilium.io/ingress-controller")],
        advice: "nothing serves this class, because Cilium does not work; use the built-in class hactl",
    },
    Addon {
        patterns: &[
            // Tetragon shares the group and the registry, and needs no CNI plugin.
            Api("cilium.io", "cilium"),
            Chart("cilium"),
            Image("cilium/cilium"),
            Image("cilium/cilium-envoy"),
            Image("cilium/clustermesh-apiserver"),
            Image("cilium/hubble-relay"),
            Image("cilium/hubble-ui"),
            Image("cilium/operator"),
            Image("cilium/operator-generic"),
        ],
        advice: "Cilium does not work, because nodes run no CNI plugins; remove it: the pod network, Services and \
                 NetworkPolicies are built in",
    },
    Addon {
        patterns: &[Api("k8s.cni.cncf.io", ""), Annotation("k8s.v1.cni.cncf.io/networks"), Chart("multus")],
        advice: "pods get no further interfaces, because nodes run no CNI plugins; use hostNetwork, or a Service of \
                 type LoadBalancer",
    },
    Addon {
        patterns: &[
            Annotation("cni.projectcalico.org/ip"),
            Annotation("kubernetes.io/egress-bandwidth"),
            Annotation("kubernetes.io/ingress-bandwidth"),
        ],
        advice: "the annotation has no effect, because nodes run no CNI plugins; nothing replaces it",
    },
    Addon {
        patterns: &[
            Api("crd.antrea.io", ""),
            Api("crd.projectcalico.org", ""),
            Api("kubeovn.io", ""),
            Api("operator.tigera.io", ""),
            Chart("flannel"),
            Chart("tigera-operator"),
            Image("calico/kube-controllers"),
            Image("calico/typha"),
            Image("tigera/operator"),
            HostPath("/etc/cni"),
            HostPath("/opt/cni"),
            HostPath("/var/lib/rancher/k3s/agent/etc/cni"),
        ],
        advice: "nodes run no CNI plugins; remove the plugin: the pod network and NetworkPolicies are built in",
    },
    Addon {
        patterns: &[Image("kube-proxy")],
        advice: "kube-proxy conflicts with the built-in Service proxy; remove it",
    },
    Addon {
        patterns: &[Chart("spegel"), Image("spegel-org/spegel")],
        advice: "Spegel needs containerd, and pods run in Docker; remove it: nodes keep spare copies of images, and \
                 the setting registries names mirrors",
    },
    Addon {
        patterns: &[
            HostPath("/etc/containerd"),
            HostPath("/etc/cri"),
            HostPath("/run/containerd"),
            HostPath("/run/crio"),
            HostPath("/run/k3s/containerd"),
            HostPath("/var/lib/containerd"),
            HostPath("/var/lib/rancher/k3s/agent/containerd"),
            HostPath("/var/run/containerd"),
            HostPath("/var/run/crio"),
            HostPath("/var/run/k3s/containerd"),
        ],
        advice: "pods run in Docker, so no CRI runtime knows them; use /var/run/docker.sock, or /var/log/pods for logs",
    },
    Addon {
        patterns: &[Api("helm.cattle.io", "")],
        advice: "hactl has no Helm controller; run helm install, or put the rendered chart into the manifests folder",
    },
    Addon {
        patterns: &[Api("k3s.cattle.io", ""), HostPath("/etc/rancher/k3s"), HostPath("/var/lib/rancher/k3s")],
        advice: "it belongs to k3s; hactl has its own manifests folder and snapshots, and the kubelet's directory is \
                 /var/lib/kubelet",
    },
    Addon {
        patterns: &[
            Api("upgrade.cattle.io", ""),
            Api("tuppr.home-operations.com", ""),
            Chart("system-upgrade-controller"),
            Chart("tuppr"),
            Image("rancher/system-upgrade-controller"),
            Image("home-operations/tuppr"),
        ],
        advice: "this controller cannot upgrade hactl; use `hactl cluster upgrade` and `hactl cluster reboot`",
    },
    Addon {
        patterns: &[Chart("kured"), Image("kured")],
        advice: "kured reboots machines without regard to the masters' quorum; use `hactl cluster reboot`",
    },
    Addon {
        patterns: &[
            Api("talos.dev", ""),
            Chart("talos-cloud-controller-manager"),
            Image("siderolabs/talos-backup"),
            Image("siderolabs/talos-cloud-controller-manager"),
            Image("siderolabs/talosctl"),
        ],
        advice: "the machines have no Talos API; `hactl cluster` upgrades and reboots them, and saves snapshots",
    },
    Addon {
        patterns: &[HostPath("/etc/kubernetes/pki"), HostPath("/system/secrets")],
        advice: "hactl has neither etcd nor these keys; it saves snapshots by itself, see the setting snapshot-dir",
    },
    Addon {
        patterns: &[
            Chart("kubelet-csr-approver"),
            Image("kubelet-csr-approver"),
            Image("kubelet-serving-cert-approver"),
        ],
        advice: "it has no effect, because nodes get their certificates without CertificateSigningRequests; remove it",
    },
];
