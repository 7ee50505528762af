//! Loads who this master is from its data directory.

use std::sync::Arc;

use rpc::AuthenticatedCertIdentity;
use rpc::peer::PeerPool;
use rpc::pki::{CaBundles, PeerSubject, PkiDir, files, inspect, unix_now};
use rpc::transport::TcpTransport;

use crate::Error;
use crate::config::{BootstrapFile, Config};
use crate::membership::fence;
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
    /// Reads the credentials, and renews the certificates that are due.
    ///
    /// # Errors
    /// Fails if a file is missing, damaged or another member's, or if a later epoch has superseded this member.
    pub fn load(config: &Config) -> Result<Self, Error> {
        let file = BootstrapFile::load(&config.data_dir)?;
        let dir = PkiDir::new(&config.data_dir);
        check_owner(config, &file, &dir, &dir.bundles()?)?;
        fence::check_not_superseded(config)?;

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

/// Checks that the data directory, its peer certificate and the configuration all belong to the same member and
/// cluster.
fn check_owner(config: &Config, file: &BootstrapFile, dir: &PkiDir, bundles: &CaBundles) -> Result<(), Error> {
    let theirs = |what: &str, cluster: &str, member: u64| {
        Error::Invalid(format!(
            "{what} in {} is of member {member} of cluster {cluster}, this machine is configured as member {} of {}: \
             the data dir belongs to another cluster or member; give its own --data-dir",
            config.data_dir.display(),
            config.member_id,
            config.cluster_id
        ))
    };
    if file.cluster_id != config.cluster_id || file.member_id != config.member_id {
        return Err(theirs("master.json", &file.cluster_id, file.member_id));
    }
    let pem = dir.credential(files::PEER)?.certificate_pem;
    match inspect::identity_of_pem(&pem, bundles)? {
        Some(AuthenticatedCertIdentity::Peer { cluster_id, member, .. })
            if cluster_id == config.cluster_id && member == config.member_id =>
        {
            Ok(())
        }
        Some(AuthenticatedCertIdentity::Peer { cluster_id, member, .. }) => {
            Err(theirs("pki/peer.pem", &cluster_id, member))
        }
        _ => Err(Error::Fenced(format!(
            "{}/peer.pem was not issued by peer-issuer.pem beside it: restore both from one backup, or make this \
             machine a new member with `hactl cluster replace`",
            dir.path().display()
        ))),
    }
}
