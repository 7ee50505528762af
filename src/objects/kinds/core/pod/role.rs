//! A pod's part in a move to another node, which its condition `hactl.io/Replacing` stores.

/// A pod's part in a move. A terminating pod keeps its role. `control::failover` has the diagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The pod has no part in a move, or is a stand-in. It has no condition.
    Replica,
    /// Its node has failed, and a stand-in takes its place.
    Lost,
    /// Its node is back, and its ReplicaSet has yet to choose between it and its stand-in.
    Returned,
    /// It was lost, and counts as a replica again. Its condition is false, and makes a ReplicaSet that scales down
    /// prefer it to an unready pod.
    Restored,
    /// It serves, but another node fits it better, and its replacement is starting there.
    Rebalancing,
    /// hactl has evicted it, and it may not overlap with its replacement, which waits until it has stopped.
    Stopping,
}

impl Role {
    /// Decodes the role from the condition, which is given as whether it is true, and its reason.
    pub(crate) fn from_condition(is_true: bool, reason: &str) -> Self {
        Self::from_field(Some(Self::field(is_true, reason)))
    }

    /// Encodes the condition as the header field [`REPLACING`](super::pod_fields::REPLACING).
    pub(crate) fn field(is_true: bool, reason: &str) -> &str {
        if is_true { reason } else { "" }
    }

    /// Decodes the role from that header field. An unknown reason marks nothing.
    pub fn from_field(field: Option<&str>) -> Self {
        match field {
            Some("NodeFailure") => Self::Lost,
            Some("NodeReturned") => Self::Returned,
            Some("Rebalance") => Self::Rebalancing,
            Some("StopsFirst") => Self::Stopping,
            Some("") => Self::Restored,
            Some(_) | None => Self::Replica,
        }
    }

    /// Returns the `reason` of the condition, which is empty for a pod without one.
    pub fn reason(self) -> &'static str {
        match self {
            Self::Replica => "",
            Self::Lost => "NodeFailure",
            Self::Returned | Self::Restored => "NodeReturned",
            Self::Rebalancing => "Rebalance",
            Self::Stopping => "StopsFirst",
        }
    }

    /// Returns whether the pod counts towards the replicas of its workload.
    pub fn counts(self) -> bool {
        match self {
            Self::Replica | Self::Restored => true,
            Self::Lost | Self::Returned | Self::Rebalancing | Self::Stopping => false,
        }
    }

    /// Returns whether the pod has left its place to a stand-in, and may get it back.
    pub fn is_displaced(self) -> bool {
        match self {
            Self::Lost | Self::Returned => true,
            Self::Replica | Self::Restored | Self::Rebalancing | Self::Stopping => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_role_is_read_back() {
        for role in [Role::Lost, Role::Returned, Role::Restored, Role::Rebalancing, Role::Stopping] {
            assert_eq!(Role::from_condition(!role.counts(), role.reason()), role);
        }
        assert_eq!(Role::from_field(None), Role::Replica);
        assert_eq!(Role::from_condition(true, "Other"), Role::Replica);
    }
}
