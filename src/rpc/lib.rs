//! Communication and authentication between hactl's components: wire messages, certificates, mutual TLS, peer identity,
//! the transport abstraction, and clients that fail over between masters. Only this crate sets up rustls and tonic.
//!
//! It makes no authorization decisions; `master` and `control` decide what a peer, node or user may do.
//!
//! **Invariant:** the certificate authority (CA) that signed a certificate determines its holder's role. Certificates
//! of the peer CA never count as nodes or users, and only they are accepted on the peer port.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests need no supervision or durability"))]

pub mod pb {
    //! The messages and services of `proto/hactl/v1`.
    #![allow(clippy::all, missing_docs)]
    tonic::include_proto!("hactl.v1");
}

pub mod cloud {
    //! The messages and services of external cloud providers (`proto/hactl/v1/cloud.proto`).
    #![allow(clippy::all, missing_docs)]
    tonic::include_proto!("hactl.v1.cloud");
}

pub mod etcd {
    //! The part of etcd's API that the benchmark uses to compare hactl with etcd (`proto/etcd`).
    #![allow(clippy::all, missing_docs)]
    tonic::include_proto!("etcdserverpb");
}

pub mod csi {
    //! The Node service of the Container Storage Interface (`proto/csi`). Requests hold secrets, so never log one.
    #![allow(clippy::all, missing_docs)]
    tonic::include_proto!("csi.v1");
}

pub mod device_plugin {
    //! The kubelet's device plugin API (`proto/deviceplugin`).
    #![allow(clippy::all, missing_docs)]
    tonic::include_proto!("v1beta1");
}

pub mod plugin_registration {
    //! The service through which a plugin registers with the kubelet (`proto/pluginregistration`).
    #![allow(clippy::all, missing_docs)]
    tonic::include_proto!("pluginregistration");
}

pub mod channel;
pub mod client;
pub mod clock;
pub mod http_proxy;
pub mod identity;
pub mod join;
pub mod link;
pub mod machine;
pub mod markers;
pub mod node_problems;
pub mod peer;
pub mod pki;
pub mod problem;
pub mod readiness;
pub mod resume;
pub mod revocation;
pub mod rotation;
pub mod routes;
pub mod service_cost;
pub mod streams;
pub mod tls;
pub mod token;
pub mod transport;
pub mod trusted_path;
pub mod version;
pub mod web;

pub use identity::AuthenticatedCertIdentity;

/// The most that a master with many nodes can add to their heartbeat interval of one second. The detection of a node's
/// failure is delayed by as much. Masters and kubelets reduce any larger value that they receive to this one.
pub const MAX_EXTRA_HEARTBEAT_INTERVAL_SECONDS: u32 = 4;

#[cfg(test)]
mod tests;
