//! Loads who this master is from its data directory.

use std::sync::Arc;

use rpc::AuthenticatedCertIdentity;
use rpc::peer::PeerPool;
use rpc::pki::{CaBundles, PeerSubject, PkiDir, files, inspect, unix_now};
use rpc::transport::TcpTransport;

use crate::Error;
use crate::config::{BootstrapFile, Config};
use crate::membership::fence;
use crate::pki::key_files;
use crate::pki::keyring::EncryptionKeyring;
use crate::pki::trust::CertificateManager;

/// The credentials of this master.
pub struct Identity {
    /// The contents of `master.json`.
    pub file: BootstrapFile,
    /// The CAs, certificates and TLS configurations.
    pub trust: Arc<CertificateManager>,
    /// The keys that encrypt Secrets at rest.
    pub keys: Arc<EncryptionKeyring>,
    /// A random ID, which distinguishes this process from one that runs on a copy of its data directory.
    pub incarnation: u64,
}

impl Identity {
    /// Reads the credentials. Renews the certificates that are due, and replaces the files that follow from others.
    ///
    /// # Errors
    /// Fails if the keys are missing, damaged or another member's, or if a later epoch has superseded this member.
    pub fn load(config: &Config) -> Result<Self, Error> {
        key_files::check(&config.data_dir)?;
        let dir = PkiDir::new(&config.data_dir);
        check_owner(config, &dir, &dir.bundles()?)?;
        fence::check_not_superseded(config)?;

        let file = BootstrapFile::load_or_rebuild(config);
        let keys = EncryptionKeyring::load(dir.clone())?;
        let trust = CertificateManager::load(dir, config.clone(), unix_now())?;
        Ok(Self { file, trust, keys, incarnation: rand::random() })
    }

    /// Creates the clients with which this master calls the others.
    pub fn peer_clients(&self, config: &Config) -> PeerPool {
        let subject =
            PeerSubject { cluster_id: config.cluster_id.clone(), epoch: config.epoch, member: config.member_id };
        PeerPool::new(Arc::new(TcpTransport), self.trust.peer_client.clone(), subject)
    }
}

/// Checks that the peer certificate names no other cluster, epoch or member than the configuration. A damaged
/// certificate names none; the log has an owner of its own.
fn check_owner(config: &Config, dir: &PkiDir, bundles: &CaBundles) -> Result<(), Error> {
    let named = dir.credential(files::PEER).and_then(|own| inspect::identity_of_pem(&own.certificate_pem, bundles));
    let Ok(Some(AuthenticatedCertIdentity::Peer { cluster_id, epoch, member })) = named else { return Ok(()) };
    if cluster_id == config.cluster_id && epoch == config.epoch && member == config.member_id {
        return Ok(());
    }

    let data_dir = config.data_dir.display();
    let remedy = if cluster_id == config.cluster_id {
        format!("if a replacement was interrupted, complete it with `hactl cluster replace --data-dir {data_dir}`")
    } else {
        "the data dir belongs to another cluster or member; give its own --data-dir".to_owned()
    };
    Err(Error::Invalid(format!(
        "{data_dir}/pki/peer.pem is of member {member} of cluster {cluster_id} in epoch {epoch}, but hactl.json names \
         member {} of {} in epoch {}: {remedy}. If hactl.json is wrong, move it away: hactl.json.copy then takes its \
         place",
        config.member_id, config.cluster_id, config.epoch
    )))
}
