//! Proofs of what the masters have sent to a node. The node keeps them, and returns them when it knows more than the
//! store does.
//!
//! A proof is a key's ID and the authentication tag of a statement. It uses the keys for Secrets, because all masters
//! have them and they are not in the store. Each statement names the Node, so that no other can present the proof.

use std::sync::Arc;

use control::context::SecretEncryptor;
use rpc::pb;
use state::Revision;
use state::resource::{CLAIMS, PODS, VOLUMES};

/// Makes and checks the proofs of the Node `uid`.
pub(super) struct Prover {
    pub encryptor: Arc<dyn SecretEncryptor>,
    pub uid: String,
}

impl Prover {
    /// Proves the pods, claims and volumes of an assignment, and in its last part also the revision.
    pub fn add_proofs(&self, mut assignment: pb::Assignment) -> pb::Assignment {
        let epoch = assignment.epoch;
        for object in &mut assignment.objects {
            if let Some(proof) = self.object_statement(epoch, object).and_then(|statement| self.prove(&statement)) {
                object.proof = format!("{epoch}:{proof}");
            }
        }
        if !assignment.is_partial {
            let statement = self.revision_statement(epoch, assignment.revision);
            assignment.revision_proof = self.prove(&statement).unwrap_or_default();
        }
        assignment
    }

    /// Returns whether a master has sent the node the revision that it claims.
    pub fn was_sent_revision(&self, hello: &pb::Hello) -> bool {
        self.is_proven(&self.revision_statement(hello.epoch, hello.revision), &hello.revision_proof)
    }

    /// Returns the epoch in which a master has sent the node exactly this object, if one has.
    pub fn epoch_of(&self, object: &pb::AssignedObject) -> Option<u64> {
        let (epoch, proof) = object.proof.split_once(':')?;
        let epoch = epoch.parse().ok()?;
        self.is_proven(&self.object_statement(epoch, object)?, proof).then_some(epoch)
    }

    fn revision_statement(&self, epoch: u64, revision: Revision) -> String {
        format!("node {} was sent revision {revision} of epoch {epoch}", self.uid)
    }

    fn object_statement(&self, epoch: u64, object: &pb::AssignedObject) -> Option<String> {
        let resource = object.name.as_ref()?.resource.as_str();
        if ![PODS.name, CLAIMS.name, VOLUMES.name].contains(&resource) {
            return None;
        }
        let json = str::from_utf8(&object.json).ok()?;
        Some(format!("{} of {resource} {json}", self.revision_statement(epoch, object.revision)))
    }

    /// Pods do not wait for a key that this master lacks.
    fn prove(&self, statement: &str) -> Option<String> {
        let sealed = self.encryptor.encrypt(statement, &[]);
        let (key, tag) =
            sealed.inspect_err(|error| tracing::debug!(%error, "failed to prove an assignment")).ok()??;
        Some(format!("{key}:{}", hex::encode(tag)))
    }

    /// A key that was made after the store's state cannot be checked.
    fn is_proven(&self, statement: &str, proof: &str) -> bool {
        let Some((key, tag)) = proof.rsplit_once(':') else { return false };
        hex::decode(tag).is_ok_and(|tag| self.encryptor.decrypt(key, statement, &tag).is_ok())
    }
}
