//! Rejects the certificates of deleted nodes and removed members, and closes their connections.

use std::sync::Arc;

use replica::Replica;
use replica::watch::WatchFilter;
use rpc::AuthenticatedCertIdentity;
use state::resource::NODES;

use super::listeners::{ClientCertificateRejection, IdentityCheckFn, RevocationWatchFn};
use crate::sessions::SessionManager;
use crate::storage::records;

/// Returns a check that accepts a node certificate only while a Node with its UID exists, so that deleting the Node
/// revokes it.
pub fn identity_check(replica: Replica, cluster: String, sessions: SessionManager) -> IdentityCheckFn {
    Arc::new(move |identity| {
        let (AuthenticatedCertIdentity::Node { cluster_id, name, uid }
        | AuthenticatedCertIdentity::ExpiredNode { cluster_id, name, uid }) = identity
        else {
            return Ok(());
        };
        if *cluster_id != cluster {
            return Err(ClientCertificateRejection::OtherCluster {
                node: name.clone(),
                theirs: cluster_id.clone(),
                ours: cluster.clone(),
            });
        }
        let is_serving = replica.leadership().borrow().serving;
        let state = replica.local_state();
        let removal = || sessions.record_rejected_node(&state, name, uid);
        match state.get(&state::Key::node(name)) {
            Some(node) if node.header.uid == *uid => Ok(()),
            _ if !is_serving => Err(ClientCertificateRejection::Unconfirmed { node: name.clone() }),
            Some(_) => {
                Err(ClientCertificateRejection::NodeReplaced { node: name.clone(), removed_in_epoch: removal() })
            }
            // The first machine's node can be early; its calls are rejected elsewhere as unavailable.
            None if records::is_cluster_being_created(&state) => Ok(()),
            None => Err(ClientCertificateRejection::NodeDeleted { node: name.clone(), removed_in_epoch: removal() }),
        }
    })
}

/// Returns a watch that completes when a node's Node is deleted or replaced, or a member is removed, so that its
/// connections are closed.
pub fn revocation_watch(replica: Replica, admitted: IdentityCheckFn) -> RevocationWatchFn {
    Arc::new(move |identity| {
        let filter = match identity {
            AuthenticatedCertIdentity::Node { name, .. } | AuthenticatedCertIdentity::ExpiredNode { name, .. } => {
                WatchFilter::resource(NODES).named(name.clone())
            }
            AuthenticatedCertIdentity::Peer { member, .. } => records::member_filter(*member),
            AuthenticatedCertIdentity::User { .. } | AuthenticatedCertIdentity::Anonymous => {
                return Some(Box::pin(std::future::pending()));
            }
        };
        check_not_revoked(identity, &replica, &admitted).ok()?;
        let replica = replica.clone();
        let admitted = admitted.clone();
        let identity = identity.clone();
        Some(Box::pin(async move {
            let mut leadership = replica.leadership();
            loop {
                let mut watcher = replica.watch(filter.clone(), replica.local_state().revision());
                // Check after the watch has started, so that no change is missed.
                loop {
                    let was_serving = leadership.borrow_and_update().serving;
                    if let Err(reason) = check_not_revoked(&identity, &replica, &admitted) {
                        return reason.to_string();
                    }
                    let is_conclusive = was_serving && leadership.has_changed().is_ok_and(|changed| !changed);
                    tokio::select! {
                        // The watch fell behind compaction; restart it.
                        next = watcher.next() => if next.is_err() { break },
                        // Check again when this master has caught up. An election must not wake every connection.
                        Ok(()) = leadership.changed(), if !is_conclusive => {}
                    }
                }
            }
        }))
    })
}

fn check_not_revoked(
    identity: &AuthenticatedCertIdentity,
    replica: &Replica,
    admitted: &IdentityCheckFn,
) -> Result<(), ClientCertificateRejection> {
    match identity {
        AuthenticatedCertIdentity::Peer { member, .. } if records::is_removed(&replica.local_state(), *member) => {
            Err(ClientCertificateRejection::MemberRemoved { member: *member })
        }
        identity => match admitted(identity) {
            Err(ClientCertificateRejection::Unconfirmed { .. }) => Ok(()),
            result => result,
        },
    }
}
