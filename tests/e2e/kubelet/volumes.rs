//! Tests of volumes, sub-paths, host names and DNS settings, as seen from inside the pods.

use std::os::unix::fs::symlink;

use nix::mount::{MsFlags, mount};
use serde_json::{Value, json};

use crate::support::tools::IMAGE;
use crate::support::{LocalTestCluster, eventually};

fn container(name: &str, more: Value) -> Value {
    let mut container = json!({"name": name, "image": IMAGE, "imagePullPolicy": "Never", "command": ["sleep", "1000"]});
    container.as_object_mut().expect("an object").extend(more.as_object().expect("an object").clone());
    container
}

fn pod(name: &str, mut spec: Value, containers: Vec<Value>) -> Value {
    spec["containers"] = containers.into();
    spec["terminationGracePeriodSeconds"] = 0.into();
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
}

#[test]
fn volumes_sub_paths_and_dns_settings_appear_in_the_pod() {
    let local = LocalTestCluster::shared(1, 1, "volumes");
    let on_host = local.work_dir().join("on-host");
    std::fs::create_dir(&on_host).expect("a directory");
    symlink("/etc", on_host.join("link")).expect("a link");
    let pod_name = json!([{"name": "POD", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
        {"name": "CORES", "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu", "divisor": "1m"}}}]);
    let objects = [
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "settings"}, "data": {"a.conf": "one", "b.conf": "two"}}),
        pod(
            "parts",
            json!({
                "subdomain": "db", "hostAliases": [{"ip": "192.0.2.7", "hostnames": ["old.example"]}],
                "dnsPolicy": "None", "dnsConfig": {"nameservers": ["192.0.2.53"], "searches": ["example.com"], "options": [{"name": "ndots", "value": "3"}]},
                "volumes": [{"name": "data", "emptyDir": {}}, {"name": "settings", "configMap": {"name": "settings"}},
                    {"name": "tools", "image": {"reference": IMAGE, "pullPolicy": "Never"}},
                    {"name": "facts", "downwardAPI": {"items": [{"path": "memory", "resourceFieldRef": {"containerName": "main", "resource": "limits.memory", "divisor": "1Mi"}}]}}],
            }),
            vec![container(
                "main",
                json!({
                    "env": pod_name, "resources": {"limits": {"cpu": "250m", "memory": "64Mi"}},
                    "volumeMounts": [
                        {"name": "data", "mountPath": "/own", "subPathExpr": "of/$(POD)"}, {"name": "data", "mountPath": "/all"},
                        {"name": "settings", "mountPath": "/etc/b.conf", "subPath": "b.conf"},
                        {"name": "tools", "mountPath": "/tools"}, {"name": "tools", "mountPath": "/programs", "subPath": "bin"},
                        {"name": "facts", "mountPath": "/facts"},
                    ],
                }),
            )],
        ),
        pod(
            "shared",
            json!({"volumes": [{"name": "disks", "emptyDir": {}}]}),
            vec![container(
                "main",
                json!({"volumeMounts": [{"name": "disks", "mountPath": "/disks", "mountPropagation": "HostToContainer"}]}),
            )],
        ),
        pod(
            "escapes",
            json!({"volumes": [{"name": "host", "hostPath": {"path": on_host, "type": "Directory"}}]}),
            vec![container("main", json!({"volumeMounts": [{"name": "host", "mountPath": "/x", "subPath": "link"}]}))],
        ),
        pod(
            "greedy",
            json!({"restartPolicy": "Never", "volumes": [{"name": "data", "emptyDir": {"sizeLimit": "1Mi"}}]}),
            vec![container(
                "main",
                json!({
                    "command": ["perl", "-e", "open F, '>/data/f'; print F 'x' x 3000000; close F; sleep 1000"],
                    "volumeMounts": [{"name": "data", "mountPath": "/data"}],
                }),
            )],
        ),
    ];
    let file = local.work_dir().join("objects.json");
    let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
    std::fs::write(&file, list.to_string()).expect("written");
    local.kubectl(&["apply", "-f", file.to_str().expect("a path")]);
    for pod in ["parts", "shared"] {
        local.kubectl(&["wait", "--for=condition=Ready", &format!("pod/{pod}"), "--timeout=180s"]);
    }
    let sh = |pod: &str, container: &str, script: &str| {
        local.kubectl(&["exec", pod, "-c", container, "--", "sh", "-c", script])
    };

    let seen =
        sh("parts", "main", "echo x > /own/file; cat /all/of/parts/file /etc/b.conf /facts/memory; echo; echo $CORES");
    assert_eq!(seen.split_whitespace().collect::<Vec<_>>(), ["x", "two64", "250"], "{seen}");
    let image = sh(
        "parts",
        "main",
        "test -x /tools/bin/tar && test -x /programs/tar && echo there; echo x > /tools/new || echo refused",
    );
    assert_eq!(image.split_whitespace().collect::<Vec<_>>(), ["there", "refused"], "{image}");
    // A link-local address on `eth0` would bypass NetworkPolicies.
    let ipv6 = sh("parts", "main", "cat /proc/net/if_inet6 /etc/hosts; true");
    let kernel_has_ipv6 = std::path::Path::new("/proc/net/if_inet6").exists();
    assert_eq!([" lo\n", "\n::1\tlocalhost"].map(|text| ipv6.contains(text)), [kernel_has_ipv6; 2], "{ipv6}");
    assert!(!ipv6.contains("eth0"), "{ipv6}");
    let names = sh("parts", "main", "cat /etc/hosts /etc/resolv.conf /proc/sys/kernel/hostname");
    for line in [
        "\tparts.db.volumes.svc.cluster.local\tparts\n",
        "192.0.2.7\told.example\n",
        "search example.com\nnameserver 192.0.2.53\noptions ndots:3\n",
        "\nparts\n",
    ] {
        assert!(names.contains(line), "{line:?} in {names}");
    }

    // A mount that the host adds while the pod runs propagates into it, and is removed with the pod.
    let uid = local.kubectl(&["get", "pod", "shared", "-o", "jsonpath={.metadata.uid}"]);
    let new = local.dir().join("node-1/kubelet/pods").join(uid).join("volumes/disks/new");
    std::fs::create_dir(&new).expect("a directory in the volume");
    mount(Some("none"), &new, Some("tmpfs"), MsFlags::empty(), None::<&str>).expect("mounted");
    std::fs::write(new.join("file"), "").expect("written");
    sh("shared", "main", "test -e /disks/new/file");
    local.kubectl(&["delete", "pod", "shared"]);

    eventually("a link out of its volume is refused", || {
        let waiting =
            local.kubectl(&["get", "pod", "escapes", "-o", "jsonpath={.status.containerStatuses[0].state.waiting}"]);
        if waiting.contains("leads out of its volume") { Ok(()) } else { Err(waiting) }
    });
    eventually("the pod that takes too much is evicted", || {
        let status = local.kubectl(&[
            "get",
            "pod",
            "greedy",
            "-o",
            "jsonpath={.status.phase} {.status.reason} {.status.message}",
        ]);
        let expected = "Failed Evicted Usage of EmptyDir volume \"data\" exceeds the limit \"1Mi\". ";
        if status == expected { Ok(()) } else { Err(status) }
    });
    eventually("nothing stays mounted", || {
        let mounts = std::fs::read_to_string("/proc/self/mounts").expect("mounts");
        let own =
            mounts.lines().find(|line| line.contains(local.dir().to_str().expect("a path")) && line.contains("disks"));
        own.map_or(Ok(()), |own| Err(own.to_owned()))
    });
}
