//! Node logic that controllers, the scheduler and the leader loop share: Leases, node matching and reported problems.

pub mod node_lease;
pub mod placement;
pub mod problems;

/// Node label: the ID of the join token with which the node joined. A node lacks it if no holder of a node token can
/// have invented it: it is a master's, or a cloud provider attested its machine.
pub const JOIN_TOKEN_LABEL: &str = "hactl.io/join-token";
/// Node label, with an empty value: the Node was created for a master's machine. As with kubeadm it is set only once,
/// because adding or removing it later would stop the pods of DaemonSets. An administrator may change it.
pub const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";
