//! The annotation and the types of the conditions in which a Node carries the problems that it has found.

/// Key of the annotation that holds the problems as a JSON array, most severe first. A healthy Node has none.
pub const ANNOTATION: &str = "hactl.io/problems";
/// Maximum length of the annotation's value, in bytes.
pub const MAX_ANNOTATION_BYTES: usize = 16 << 10;

/// Precedes the address that fills the connection table in the message of `ConntrackFull`. The masters add its pod.
pub const CLIENT_PREFIX: &str = "the busiest client is ";
/// Precedes a list such as `53/UDP, 5432/TCP` in the message of `ServicePortInUse`.
pub const PORTS_PREFIX: &str = "a pod or a program uses these ports of LoadBalancer Services: ";

/// The traffic of pods does not pass, or may not.
pub const POD_NETWORK: &str = "PodNetworkProblem";
/// Pods cannot resolve names.
pub const DNS: &str = "DNSProblem";
/// The node or its pods do not reach a master.
pub const MASTER_CONNECTION: &str = "MasterConnectionProblem";
/// The node does not serve all Ingresses. While a port is in use, that is the reason.
pub const INGRESS: &str = "IngressProblem";
/// The node's clock differs from the masters'.
pub const CLOCK: &str = "ClockProblem";
/// A disk is slow or broken, or a volume hangs or has lost its data.
pub const DISK: &str = "DiskProblem";
/// The container runtime is slow, broken or unsupported.
pub const RUNTIME: &str = "RuntimeProblem";
/// A part of hactl has stalled or failed.
pub const TASK: &str = "TaskProblem";
/// The node ignores a setting.
pub const SETTINGS: &str = "SettingsProblem";

/// The types of all problem conditions that hactl owns.
pub const CONDITIONS: [&str; 9] = [POD_NETWORK, DNS, MASTER_CONNECTION, INGRESS, CLOCK, DISK, RUNTIME, TASK, SETTINGS];
