//! The identity of the other end of a connection, derived from its certificate's CA and names.

/// The holder of a verified certificate. The peer port (6444) yields only `Peer`, and the API port (6443) only the
/// other variants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthenticatedCertIdentity {
    /// A master, with a certificate of the peer CA that names its Raft member ID and the cluster's epoch.
    Peer {
        /// The ID of the cluster that issued the certificate.
        cluster_id: String,
        /// The cluster epoch in which the certificate was issued.
        epoch: u64,
        /// The master's Raft member ID.
        member: u64,
    },
    /// A kubelet, with a valid certificate of the node CA that names its Node object.
    Node {
        /// The ID of the cluster that issued the certificate.
        cluster_id: String,
        /// The name of the Node object.
        name: String,
        /// The UID of the Node object.
        uid: String,
    },
    /// A kubelet whose certificate has recently expired or is not valid yet. It may only request a new certificate.
    ExpiredNode {
        /// The ID of the cluster that issued the certificate.
        cluster_id: String,
        /// The name of the Node object.
        name: String,
        /// The UID of the Node object.
        uid: String,
    },
    /// A user, with a certificate of the client CA. The common name is the user name, and the organizations are the
    /// groups.
    User {
        /// The user name.
        name: String,
        /// The groups of the user.
        groups: Vec<String>,
    },
    /// A client that presented no certificate.
    Anonymous,
}

impl AuthenticatedCertIdentity {
    /// Returns true for a user in the group `system:masters`, who may do everything.
    pub fn is_admin(&self) -> bool {
        matches!(self, AuthenticatedCertIdentity::User { groups, .. } if groups.iter().any(|group| group == "system:masters"))
    }
}

impl std::fmt::Display for AuthenticatedCertIdentity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            AuthenticatedCertIdentity::Peer { member, .. } => write!(f, "master {member}"),
            AuthenticatedCertIdentity::Node { name, .. } => write!(f, "node {name}"),
            AuthenticatedCertIdentity::ExpiredNode { name, .. } => {
                write!(f, "node {name}, whose certificate is not currently valid,")
            }
            AuthenticatedCertIdentity::User { name, .. } => write!(f, "user {name}"),
            AuthenticatedCertIdentity::Anonymous => f.write_str("a client without certificate"),
        }
    }
}
