//! Builds the Docker API request bodies for creating and updating containers. Does no IO.

use std::collections::{BTreeMap, HashMap};
use std::net::Ipv6Addr;

use bollard::models::{
    ContainerCreateBody, ContainerUpdateBody, EndpointIpamConfig, EndpointSettings, HealthConfig, HostConfig,
    HostConfigCgroupnsModeEnum, HostConfigLogConfig, Mount as DockerMount, MountBindOptions,
    MountBindOptionsPropagationEnum, MountType, MountVolumeOptions, MountVolumeOptionsDriverConfig, NetworkingConfig,
    PortBinding, ResourcesUlimits,
};

use super::devices;
use crate::runtime::{
    CgroupResources, ContainerConfig, ContainerHostPort, ContainerMount, PidNamespaceMode, PodSandboxConfig,
    RuntimeNamedVolume, SandboxNetwork, SecurityProfile,
};

/// Docker rotates a container's log at this size and keeps this many files.
const MAX_LOG_SIZE: &str = "10m";
const MAX_LOG_FILES: &str = "2";
/// Docker's default stop timeout. Only `docker stop` and a shutdown of Docker use it.
const STOP_TIMEOUT_SECONDS: i64 = 10;
const CPU_PERIOD_MICROS: i64 = 100_000;
/// Minimum memory limit in bytes. Docker rejects lower limits, which Kubernetes accepts.
const MIN_MEMORY_BYTES: i64 = 6 << 20;
/// The size of a pod's `/dev/shm` with containerd.
const SHM_BYTES: i64 = 64 << 20;
/// The OCI annotation with which a container joins the containerd shim of the container with that ID, as those of a pod
/// do on a Kubernetes node. Docker before 24 ignores annotations, and starts a shim for each container.
const SHIM_GROUP: &str = "io.containerd.runc.v2.group";

/// The capabilities of Linux, from capabilities(7).
const CAPABILITIES: &str = "AUDIT_CONTROL AUDIT_READ AUDIT_WRITE BLOCK_SUSPEND BPF CHECKPOINT_RESTORE CHOWN DAC_OVERRIDE \
    DAC_READ_SEARCH FOWNER FSETID IPC_LOCK IPC_OWNER KILL LEASE LINUX_IMMUTABLE MAC_ADMIN MAC_OVERRIDE MKNOD NET_ADMIN \
    NET_BIND_SERVICE NET_BROADCAST NET_RAW PERFMON SETFCAP SETGID SETPCAP SETUID SYS_ADMIN SYS_BOOT SYS_CHROOT SYS_MODULE \
    SYS_NICE SYS_PACCT SYS_PTRACE SYS_RAWIO SYS_RESOURCE SYS_TIME SYS_TTY_CONFIG SYSLOG WAKE_ALARM";

/// The properties of the node that a container's options depend on.
#[derive(Clone, Copy, Debug, Default)]
pub struct HostProperties {
    /// The soft and hard limit of open files. `None` keeps Docker's default.
    pub open_files: Option<i64>,
    /// Whether the node uses cgroup v2 exclusively.
    pub cgroup_v2: bool,
    /// Whether the kernel supports IPv6.
    pub ipv6: bool,
}

fn mount(mount: &ContainerMount) -> DockerMount {
    DockerMount {
        target: Some(mount.target.clone()),
        source: Some(mount.source.clone()),
        typ: Some(MountType::BIND),
        read_only: Some(mount.read_only),
        bind_options: Some(MountBindOptions {
            // Docker 25 and later would make the mounts below it read-only too. In Kubernetes only `recursiveReadOnly`
            // does that.
            read_only_non_recursive: mount.read_only.then_some(true),
            propagation: mount.propagation.as_deref().map(|mode| match mode {
                "rshared" => MountBindOptionsPropagationEnum::RSHARED,
                "rslave" => MountBindOptionsPropagationEnum::RSLAVE,
                _ => MountBindOptionsPropagationEnum::RPRIVATE,
            }),
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn volume((number, volume): (usize, &RuntimeNamedVolume)) -> DockerMount {
    let driver = MountVolumeOptionsDriverConfig {
        name: volume.driver.clone(),
        options: Some(volume.options.clone().into_iter().collect()),
    };
    DockerMount {
        target: Some(format!("/volumes/{number}")),
        source: Some(volume.name.clone()),
        typ: Some(MountType::VOLUME),
        volume_options: Some(MountVolumeOptions {
            no_copy: Some(true),
            driver_config: Some(driver),
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// Returns the request that changes a running container's CPU and memory settings.
pub fn update(CgroupResources { cpu_shares, cpu_quota, memory }: CgroupResources) -> ContainerUpdateBody {
    let cpu_period = cpu_quota.map(|_| CPU_PERIOD_MICROS);
    let memory = memory.map(|bytes| bytes.max(MIN_MEMORY_BYTES));
    ContainerUpdateBody { cpu_shares, cpu_period, cpu_quota, memory, memory_swap: memory, ..Default::default() }
}

/// Returns a cgroup as Docker takes it: a slice by its name, which implies its parents, and any other by its path.
fn cgroup_parent(path: &str) -> String {
    match path.rsplit_once('/') {
        Some((_, name)) if name.ends_with(".slice") => name.to_owned(),
        _ => path.to_owned(),
    }
}

fn list(values: &[String]) -> Option<Vec<String>> {
    (!values.is_empty()).then(|| values.to_vec())
}

/// Returns the capabilities to add and to drop so that the result is the same as with containerd, where unknown names
/// are ignored and `drop` wins. Docker rejects unknown names and lets `add` win.
///
/// `NET_RAW` is dropped unless it is added, as with CRI-O: it lets a pod forge the packets of its neighbors on the
/// bridge.
fn capabilities(add: &[String], drop: &[String]) -> (Vec<String>, Vec<String>) {
    let known = |names: &[String]| -> Vec<String> {
        let names = names.iter().map(|name| name.to_uppercase().trim_start_matches("CAP_").to_owned());
        names.filter(|name| name == "ALL" || CAPABILITIES.split_whitespace().any(|known| known == name)).collect()
    };
    let mut add = known(add);
    let mut drop = known(drop);
    add.retain(|name| !drop.contains(name));
    if !add.iter().chain(&drop).any(|name| name == "NET_RAW" || name == "ALL") {
        drop.push("NET_RAW".to_owned());
    }
    (add, drop)
}

/// Returns the pod's sysctls, and one that gives it `::1`, which Docker does by itself only since version 26. IPv6
/// stays off on `eth0`, where a link-local address would bypass NetworkPolicies, until IPv6 rules cover the pod.
fn sysctls(sandbox: &PodSandboxConfig, node: HostProperties) -> Option<HashMap<String, String>> {
    let mut sysctls = HashMap::from_iter(sandbox.sysctls.clone());
    if node.ipv6 && sandbox.network.is_some() {
        sysctls.insert("net.ipv6.conf.lo.disable_ipv6".to_owned(), "0".to_owned());
    }
    (!sysctls.is_empty()).then_some(sysctls)
}

/// Returns the host ports that Docker publishes, by container port and protocol. Other machines reach them only over
/// IPv4: Docker would relay IPv6 clients from an address that no NetworkPolicy restricts, so the proxy serves those.
fn port_bindings(ports: &[ContainerHostPort]) -> HashMap<String, Option<Vec<PortBinding>>> {
    let mut bindings: HashMap<String, Option<Vec<PortBinding>>> = HashMap::new();
    for port in ports {
        let host_ip = match port.host_ip.parse::<Ipv6Addr>() {
            _ if port.is_wildcard() => "0.0.0.0",
            Ok(address) if !address.is_loopback() => continue,
            _ => &port.host_ip,
        };
        let binding = PortBinding { host_ip: Some(host_ip.to_owned()), host_port: Some(port.host.to_string()) };
        let list = bindings.entry(format!("{}/{}", port.container, port.protocol)).or_default().get_or_insert_default();
        if !list.contains(&binding) {
            list.push(binding);
        }
    }
    bindings
}

fn security_options(spec: &ContainerConfig) -> Vec<String> {
    let mut options: Vec<String> = spec.selinux.iter().map(|option| format!("label={option}")).collect();
    options.push(format!("no-new-privileges={}", spec.no_new_privileges));
    for (name, profile) in [("seccomp", &spec.seccomp), ("apparmor", &spec.apparmor)] {
        match profile {
            SecurityProfile::RuntimeDefault => {}
            SecurityProfile::Unconfined => options.push(format!("{name}=unconfined")),
            SecurityProfile::Localhost(own) => options.push(format!("{name}={own}")),
        }
    }
    options
}

/// Returns the request that creates the container. It sets the options for which the image or `daemon.json` could
/// otherwise supply a value that a Kubernetes node does not have.
///
/// `sandbox` is the default value unless the container is a pod's pause container.
pub fn create(spec: &ContainerConfig, sandbox: &PodSandboxConfig, node: HostProperties) -> ContainerCreateBody {
    let memory = spec.resources.memory.map(|bytes| bytes.max(MIN_MEMORY_BYTES));
    let open_files =
        |limit| vec![ResourcesUlimits { name: Some("nofile".to_owned()), soft: Some(limit), hard: Some(limit) }];
    // containerd gives a container its own cgroup namespace under the same condition.
    let cgroup_namespace = match node.cgroup_v2 && !spec.privileged {
        true => HostConfigCgroupnsModeEnum::PRIVATE,
        false => HostConfigCgroupnsModeEnum::HOST,
    };
    let (cap_add, cap_drop) = capabilities(&spec.cap_add, &spec.cap_drop);

    let (network_mode, ipc_mode, endpoints) = match (&sandbox.network, &spec.sandbox_id) {
        (Some(SandboxNetwork { bridge: name, address }), _) => (
            name.clone(),
            "shareable".to_owned(),
            Some(HashMap::from([(
                name.clone(),
                EndpointSettings {
                    ipam_config: Some(EndpointIpamConfig {
                        ipv4_address: Some(address.to_string()),
                        ..Default::default()
                    }),
                    ..Default::default()
                },
            )])),
        ),
        (None, None) => ("host".to_owned(), "shareable".to_owned(), None),
        (None, Some(id)) => (format!("container:{id}"), format!("container:{id}"), None),
    };
    let ipc_mode = if spec.host_ipc { "host".to_owned() } else { ipc_mode };
    let pid_mode = match &spec.processes {
        PidNamespaceMode::Private => None,
        PidNamespaceMode::Host => Some("host".to_owned()),
        PidNamespaceMode::Container(id) => Some(format!("container:{id}")),
    };
    let ports: BTreeMap<String, &ContainerHostPort> =
        sandbox.ports.iter().map(|p| (format!("{}/{}", p.container, p.protocol), p)).collect();
    let bindings = port_bindings(&sandbox.ports);
    ContainerCreateBody {
        hostname: (!sandbox.hostname.is_empty()).then(|| sandbox.hostname.clone()),
        image: Some(spec.image_id.as_ref().unwrap_or(&spec.image).clone()),
        labels: Some(spec.labels.clone().into_iter().collect()),
        entrypoint: spec.entrypoint.clone(),
        cmd: spec.args.clone(),
        env: Some(spec.env.clone()),
        working_dir: spec.working_dir.clone(),
        user: spec.user.clone(),
        tty: Some(spec.tty),
        open_stdin: Some(spec.stdin),
        stdin_once: Some(spec.stdin_once),
        stop_signal: spec.stop_signal.clone(),
        stop_timeout: Some(STOP_TIMEOUT_SECONDS),
        healthcheck: Some(HealthConfig { test: Some(vec!["NONE".to_owned()]), ..Default::default() }),
        exposed_ports: (!ports.is_empty()).then(|| ports.into_keys().collect()),
        host_config: Some(HostConfig {
            network_mode: Some(network_mode),
            ipc_mode: Some(ipc_mode),
            pid_mode,
            annotations: spec.sandbox_id.clone().map(|id| HashMap::from([(SHIM_GROUP.to_owned(), id)])),
            uts_mode: spec.host_uts.then(|| "host".to_owned()),
            port_bindings: (!bindings.is_empty()).then_some(bindings),
            mounts: Some(spec.mounts.iter().map(mount).chain(sandbox.volumes.iter().enumerate().map(volume)).collect()),
            devices: devices::mappings(spec),
            device_requests: devices::requests(spec),
            cpu_shares: spec.resources.cpu_shares,
            cpu_period: spec.resources.cpu_quota.map(|_| CPU_PERIOD_MICROS),
            cpu_quota: spec.resources.cpu_quota,
            memory,
            memory_swap: memory,
            ulimits: node.open_files.map(open_files),
            cgroup_parent: spec.cgroup_parent.as_deref().map(cgroup_parent),
            cgroupns_mode: Some(cgroup_namespace),
            init: Some(false),
            shm_size: Some(SHM_BYTES),
            oom_score_adj: spec.oom_score_adj,
            pids_limit: spec.pids_limit,
            privileged: Some(spec.privileged),
            readonly_rootfs: Some(spec.read_only_root),
            security_opt: list(&security_options(spec)),
            sysctls: sysctls(sandbox, node),
            runtime: (!spec.runtime_handler.is_empty()).then(|| spec.runtime_handler.clone()),
            cap_add: list(&cap_add),
            cap_drop: list(&cap_drop),
            group_add: list(&spec.groups),
            log_config: Some(HostConfigLogConfig {
                // The json-file driver replaces bytes that are not UTF-8, including characters that it splits itself.
                typ: Some("local".to_owned()),
                config: Some(HashMap::from([
                    ("compress".to_owned(), "false".to_owned()),
                    ("max-size".to_owned(), MAX_LOG_SIZE.to_owned()),
                    ("max-file".to_owned(), MAX_LOG_FILES.to_owned()),
                ])),
            }),
            ..Default::default()
        }),
        networking_config: endpoints.map(|endpoints| NetworkingConfig { endpoints_config: Some(endpoints) }),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn capabilities_combine_as_with_containerd() {
        let names = |text: &str| Vec::from_iter(text.split_whitespace().map(str::to_owned));
        for (add, drop, added, dropped) in [
            ("net_admin CAP_CHOWN TYPO", "all", "NET_ADMIN CHOWN", "ALL"),
            ("NET_RAW KILL", "NET_RAW", "KILL", "NET_RAW"),
            ("", "", "", "NET_RAW"),
            ("KILL", "CHOWN", "KILL", "CHOWN NET_RAW"),
            ("cap_net_raw", "", "NET_RAW", ""),
            ("ALL", "ALL", "", "ALL"),
            ("ALL", "KILL", "ALL", "KILL"),
        ] {
            assert_eq!(capabilities(&names(add), &names(drop)), (names(added), names(dropped)), "{add} without {drop}");
        }
    }

    #[test]
    fn a_slice_is_given_by_its_name() {
        assert_eq!(cgroup_parent("/kubepods.slice/kubepods-poda.slice"), "kubepods-poda.slice");
        assert_eq!(cgroup_parent("/kubepods/poda"), "/kubepods/poda");
    }

    #[test]
    fn daemon_defaults_do_not_reach_a_container() {
        let mount = ContainerMount { source: "/a:b,c".into(), target: "/d".into(), read_only: true, propagation: None };
        let resources = CgroupResources { memory: Some(4 << 20), ..CgroupResources::default() };
        let spec = ContainerConfig { mounts: vec![mount], resources, host_uts: true, ..ContainerConfig::default() };
        let body = json!(create(
            &spec,
            &PodSandboxConfig::default(),
            HostProperties { open_files: Some(4096), cgroup_v2: true, ipv6: true }
        ));
        for (option, expected) in [
            ("/Init", json!(false)),
            ("/UTSMode", json!("host")),
            ("/CgroupnsMode", json!("private")),
            ("/SecurityOpt", json!(["no-new-privileges=false"])),
            ("/Ulimits/0/Soft", json!(4096)),
            ("/Memory", json!(MIN_MEMORY_BYTES)),
            ("/Mounts/0/BindOptions", json!({"ReadOnlyNonRecursive": true})),
        ] {
            assert_eq!(body["HostConfig"].pointer(option), Some(&expected), "{option}");
        }
    }
}
