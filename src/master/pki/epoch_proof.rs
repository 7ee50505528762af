//! Proofs of the cluster epoch, which nodes relay between masters so that a superseded master learns of a recovery.

use std::sync::Arc;

use rpc::AuthenticatedCertIdentity;
use rpc::peer::PeerPool;
use rpc::pki::inspect;

use crate::pki::trust::CertificateManager;

/// Creates and verifies proofs of the cluster epoch. A proof is a certificate signed by the peer CA, which only a
/// master of that epoch holds: a node can relay it, but nobody can forge it.
#[derive(Clone)]
pub struct EpochSigner {
    /// The CAs and this master's certificates, used to create and verify proofs.
    pub trust: Arc<CertificateManager>,
    /// ID of this cluster. Proofs from other clusters are ignored.
    pub cluster_id: String,
    /// The peer clients, which are notified of every verified epoch.
    pub peers: PeerPool,
}

impl EpochSigner {
    /// Returns the proof of this master's epoch: its peer certificate in PEM format.
    pub fn proof(&self) -> Vec<u8> {
        self.trust.peer_certificate_pem().into_bytes()
    }

    /// Verifies an epoch proof that a node relayed, and records the epoch if the proof is valid.
    pub fn observe(&self, proof: &[u8]) {
        let Ok(pem) = std::str::from_utf8(proof) else { return };
        if pem.is_empty() {
            return;
        }
        match inspect::identity_of_pem(pem, &self.trust.bundles()) {
            Ok(Some(AuthenticatedCertIdentity::Peer { cluster_id, epoch, .. })) if cluster_id == self.cluster_id => {
                self.peers.record_epoch(epoch);
            }
            _ => tracing::debug!("ignoring an invalid epoch proof"),
        }
    }
}
