//! Properties of a Docker Engine that differ between versions and installations.

use std::fs;
use std::path::Path;

use bollard::models::SystemInfo;
use problem::{Code, Problem};

use crate::runtime::processes::is_in_container;

/// The soft and hard limit of open files in a container, as with containerd 1.x on Kubernetes nodes.
const OPEN_FILES: i64 = 1 << 20;
/// The bit of `CAP_SYS_RESOURCE`, which allows a process to raise a hard limit and to lower its OOM score.
const CAP_SYS_RESOURCE: u64 = 1 << 24;
const CONTAINERD_CONFIG: &str = "/etc/containerd/config.toml";
const CONTAINERD_ROOT: &str = "/var/lib/containerd";

/// Returns the cause and the fix if pods cannot work correctly on this Docker Engine.
pub fn unsupported(info: &SystemInfo) -> Option<Problem> {
    let has = |name: &str| info.security_options.iter().flatten().any(|option| option.split(',').next() == Some(name));
    if has("name=rootless") {
        let message = "the Docker Engine is rootless, so hactl cannot reach its networks or mount volumes for it";
        let remedy = "Use an engine that runs as root (--docker-host unix:///var/run/docker.sock)";
        return Some(Problem::new(Code::RuntimeUnsupported, message, remedy));
    }
    if has("name=userns") {
        let message = "the Docker Engine remaps user ids, which breaks the ownership of volumes, privileged pods and \
                       host namespaces";
        let remedy = "Remove userns-remap from /etc/docker/daemon.json, or select another engine with --docker-host";
        return Some(Problem::new(Code::RuntimeUnsupported, message, remedy));
    }
    None
}

/// Returns a notice if a restart of this Docker Engine stops its containers.
pub fn restart_notice(info: &SystemInfo) -> Option<Problem> {
    let message = "live-restore is off, so a restart or an update of Docker stops every pod of the node";
    let remedy = "Set `\"live-restore\": true` in /etc/docker/daemon.json and run `systemctl reload docker`. If Docker \
                  is part of a Swarm or has that flag, drain the node before each restart instead";
    (info.live_restore_enabled != Some(true)).then(|| Problem::new(Code::LiveRestoreOff, message, remedy))
}

/// Returns the directory that holds Docker's images and writable layers. Blocks.
///
/// With the containerd image store, the default of Docker 29, they belong to the system's containerd and may be on
/// another disk.
pub fn storage_dir(info: &SystemInfo) -> String {
    let docker_root = info.docker_root_dir.clone().unwrap_or_default();
    if !uses_system_containerd_store(info) {
        return docker_root;
    }
    // containerd also runs without a configuration file.
    let config = fs::read_to_string(CONTAINERD_CONFIG).unwrap_or_default();
    let root = containerd_root(&config);
    if Path::new(root).is_dir() { root.to_owned() } else { docker_root }
}

fn uses_system_containerd_store(info: &SystemInfo) -> bool {
    let mut status = info.driver_status.iter().flatten().flatten();
    let address = info.containerd.as_ref().and_then(|containerd| containerd.address.as_deref());
    // A containerd that dockerd started itself keeps its data below Docker's directory.
    status.any(|value| value.starts_with("io.containerd.snapshotter."))
        && address.is_none_or(|address| address.ends_with("/run/containerd/containerd.sock"))
}

/// Returns the top-level `root` key of containerd's TOML configuration, or its default.
fn containerd_root(config: &str) -> &str {
    let top_level = config.lines().map(str::trim).take_while(|line| !line.starts_with('['));
    let mut values = top_level.filter_map(|line| line.strip_prefix("root")?.trim_start().strip_prefix('='));
    values.next().and_then(|value| value.split(['"', '\'']).nth(1)).unwrap_or(CONTAINERD_ROOT)
}

/// What the runtime is allowed to give a container. The default is safe for any runtime.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RuntimeLimits {
    /// The limit of open files. `None` keeps Docker's default.
    pub open_files: Option<i64>,
    /// The lowest `oom_score_adj`.
    pub min_oom_score: i64,
}

/// Returns the limits for new containers, given the main process of a running one. Blocking.
///
/// A container does not start with a higher limit than the runtime may set. The runtime inherits its own limit and
/// capabilities from the same source as the shim, which is the parent of that process. `None` means that the kubelet
/// cannot see the shim.
pub fn runtime_limits(pid: i32, container_id: &str) -> Option<RuntimeLimits> {
    if !is_in_container(pid, container_id) {
        return None;
    }
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let shim = field(&status, "PPid:", 0)?;
    let read = |file: &str| fs::read_to_string(format!("/proc/{shim}/{file}")).ok();
    let kernel_max = fs::read_to_string("/proc/sys/fs/nr_open").ok()?.trim().parse().ok()?;
    // A kernel without user namespaces has no such file.
    let uid_map = read("uid_map");
    parse_limits(&read("status")?, &read("limits")?, uid_map.as_deref(), kernel_max)
}

fn parse_limits(status: &str, limits: &str, uid_map: Option<&str>, kernel_max: i64) -> Option<RuntimeLimits> {
    let capabilities = u64::from_str_radix(field(status, "CapEff:", 0)?, 16).ok()?;
    let in_initial_namespace = uid_map.is_none_or(|map| map.split_whitespace().eq(["0", "0", "4294967295"]));
    let may_raise = capabilities & CAP_SYS_RESOURCE != 0 && in_initial_namespace;
    let allowed = if may_raise { kernel_max } else { field(limits, "Max open files", 1)?.parse().ok()? };
    let open_files = Some(OPEN_FILES.min(allowed).min(kernel_max));
    Some(RuntimeLimits { open_files, min_oom_score: if may_raise { -1000 } else { 0 } })
}

/// Returns a word of the line that starts with `name`.
fn field<'a>(text: &'a str, name: &str, index: usize) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().nth(index)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn info(fields: Value) -> SystemInfo {
        serde_json::from_value(fields).expect("system info")
    }

    #[test]
    fn a_container_gets_only_the_limits_that_the_runtime_can_set() {
        let all = "000001ffffffffff";
        let without = "000001fffeffffff";
        let host = "  0  0 4294967295\n";
        for (capabilities, hard, uid_map, open_files, min_oom_score) in [
            (all, 524_288, host, OPEN_FILES, -1000),
            (all, 1_073_741_816, host, OPEN_FILES, -1000),
            (without, 1_073_741_816, host, OPEN_FILES, 0),
            (without, 20_000, host, 20_000, 0),
            (all, 524_288, "0 100000 65536\n", 524_288, 0),
        ] {
            let status = format!("CapEff:\t{capabilities}\n");
            let limits = format!("Max open files  1024  {hard}  files\n");
            assert_eq!(
                parse_limits(&status, &limits, Some(uid_map), 1 << 30),
                Some(RuntimeLimits { open_files: Some(open_files), min_oom_score }),
                "{status}{limits}"
            );
        }
    }

    #[test]
    fn rootless_and_remapped_engines_are_unsupported() {
        let reason =
            |option: &str| unsupported(&info(json!({"SecurityOptions": ["name=seccomp,profile=builtin", option]})));
        assert_eq!(reason("name=cgroupns"), None);
        for (option, remedy) in [("name=rootless", "runs as root"), ("name=userns", "userns-remap")] {
            let problem = reason(option).expect(option);
            assert_eq!(problem.code, Code::RuntimeUnsupported);
            assert!(problem.remedy.contains(remedy), "{problem:?}");
        }
    }

    #[test]
    fn an_engine_without_live_restore_is_a_notice() {
        assert_eq!(restart_notice(&info(json!({"LiveRestoreEnabled": true}))), None);
        for fields in [json!({"LiveRestoreEnabled": false}), json!({})] {
            let notice = restart_notice(&info(fields)).expect("a notice");
            assert_eq!(notice.code, Code::LiveRestoreOff);
            assert!(notice.remedy.contains(r#""live-restore": true"#), "{notice:?}");
        }
    }

    #[test]
    fn the_containerd_image_store_has_its_own_directory() {
        let store = |address: &str| {
            let status = json!([["driver-type", "io.containerd.snapshotter.v1"]]);
            uses_system_containerd_store(&info(json!({"DriverStatus": status, "Containerd": {"Address": address}})))
        };
        assert!(store("/run/containerd/containerd.sock") && !store("/var/run/docker/containerd/containerd.sock"));
        assert_eq!(storage_dir(&info(json!({"DockerRootDir": "/docker"}))), "/docker");
        assert_eq!(containerd_root("version = 2\nroot = '/data/containerd' # moved\n"), "/data/containerd");
        assert_eq!(containerd_root("#root = \"/a\"\n[plugins]\nroot = \"/b\"\n"), CONTAINERD_ROOT);
    }
}
