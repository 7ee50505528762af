//! This master's CAs and its own certificates, all of which can change while it runs.
//!
//! A certificate is renewed with a new key at two thirds of its lifetime, or when a new CA starts signing. Changes are
//! written to disk first. Both ports and all clients use them from their next handshake, and nodes are notified.
//!
//! CA rotation is in `ca_rotation`, and node certificates are issued by the node gRPC service.
//!
//! **Invariant:** the certificates in use are those on disk.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use base::clock_step::{Detector, sleep_or_step};
use base::task;
use parking_lot::{Mutex, MutexGuard};
use problem::{Code, Problem, Severity};
use rpc::pb;
use rpc::pki::files::CaGeneration;
use rpc::pki::grace::{GracePeriod, SkippedTime};
use rpc::pki::{
    CaBundles, CaPurpose, CertificateAuthorities, CertifiedKeyPem, NodeSubject, PeerSubject, PkiDir, PkiError, expiry,
    files, inspect, kubeconfig, signing_request, summarize,
};
use rpc::tls::{self, CertificateAuthenticator, ReloadableCertificate, ReloadableTlsConfig};
use rustls::{ClientConfig, ServerConfig};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::Config;
use crate::clock::Clocks;

/// Maximum interval between checks for certificate expiry. A jump of the clock causes one too.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(60);
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The file names of this master's own certificates.
const MASTER_CERTIFICATES: [&str; 2] = [files::PEER, files::API];

/// The trusted CA certificates of a cluster, with the private keys of the current, next and previous CAs.
#[derive(Clone)]
pub struct CaKeySet {
    /// All trusted CA certificates.
    pub bundles: CaBundles,
    /// PEM private keys of the three CAs that currently sign.
    pub keys: [String; 3],
    /// PEM private keys of the new CAs, which are trusted but do not sign yet during a rotation.
    pub next: Option<[String; 3]>,
    /// PEM private keys of the old CAs, which are kept until a rotation is finished.
    pub previous: Option<[String; 3]>,
}

/// The last result of [`list_certificates`] with its inputs. Computing it verifies one signature per certificate.
#[derive(Default)]
struct CertificateCache {
    bundles: CaBundles,
    own: Vec<(&'static str, String)>,
    list: Vec<pb::CertificateInfo>,
}

base::thread_safe! {
    /// Holds this master's CAs, certificates and TLS configurations, and renews them while the master runs.
    pub struct CertificateManager {
        dir: PkiDir,
        config: Config,
        signing_cas: ArcSwap<CertificateAuthorities>,
        serving_cas: ArcSwap<CertificateAuthorities>,
        peer: ReloadableCertificate,
        api: ReloadableCertificate,
        /// TLS server configuration of the peer port.
        pub peer_server: ReloadableTlsConfig<ServerConfig>,
        /// TLS server configuration of the API port.
        pub api_server: ReloadableTlsConfig<ServerConfig>,
        /// TLS client configuration for calls to other masters.
        pub peer_client: ReloadableTlsConfig<ClientConfig>,
        /// Maps a verified client certificate chain to its identity.
        pub identifier: CertificateAuthenticator,
        /// The time for which certificates are issued, and whether this master may sign for others.
        pub clocks: Clocks,
        node_trust: watch::Sender<pb::Trust>,
        /// Serializes changes to the CAs and certificates.
        update_lock: Mutex<()>,
        cache: Mutex<CertificateCache>,
    }
}

impl std::fmt::Debug for CertificateManager {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("CertificateManager(keys withheld)")
    }
}

impl CertificateManager {
    /// Loads the CAs and certificates from disk. Renews the certificates that are due, and replaces those that are
    /// missing or damaged.
    ///
    /// # Errors
    /// Fails if the CAs cannot be read, or a damaged certificate cannot be replaced.
    pub fn load(dir: PkiDir, config: Config, now: i64) -> Result<Arc<Self>, PkiError> {
        let (signing_cas, serving_cas) = read_cas(&dir)?;
        let bundles = signing_cas.bundles();
        for file_name in MASTER_CERTIFICATES {
            let issuers = if file_name == files::API { &serving_cas } else { &signing_cas };
            if !is_intact(&dir, &bundles, file_name) {
                tracing::warn!(file_name, "a certificate or its key is missing or damaged; issuing another");
                renew(&dir, issuers, &config, file_name, now)?;
            }

            let needs_renewal = is_due(&describe_certificate(&dir, &bundles, file_name)?, issuers, now)
                || has_outdated_names(&dir, &config, file_name)?;
            // A full disk must not prevent the start.
            if needs_renewal && let Err(error) = renew(&dir, issuers, &config, file_name, now) {
                tracing::error!(%error, "failed to renew a certificate; will retry");
            }
        }
        let peer = ReloadableCertificate::new(&dir.credential(files::PEER)?, files::PEER)?;
        let api = ReloadableCertificate::new(&dir.credential(files::API)?, files::API)?;
        let trust = Self {
            peer_server: tls::peer_server(&peer, &bundles)?.into(),
            api_server: tls::api_server(&api, &bundles, grace_period(&dir, &config))?.into(),
            peer_client: tls::peer_client(&peer, &bundles)?.into(),
            identifier: CertificateAuthenticator::new(&bundles)?,
            node_trust: watch::Sender::new(trust_message(&signing_cas, pb::Trust::default())?),
            signing_cas: ArcSwap::new(signing_cas),
            serving_cas: ArcSwap::new(serving_cas),
            clocks: Clocks::default(),
            update_lock: Mutex::default(),
            cache: Mutex::default(),
            peer,
            api,
            dir,
            config,
        };
        Ok(Arc::new(trust))
    }

    /// Returns the CAs that currently sign certificates.
    pub fn signing_cas(&self) -> Arc<CertificateAuthorities> {
        self.signing_cas.load_full()
    }

    /// Returns the CAs that sign serving certificates. During a rotation these are the old CAs, the only ones that
    /// users and running pods trust.
    pub fn serving_cas(&self) -> Arc<CertificateAuthorities> {
        self.serving_cas.load_full()
    }

    /// Returns the maximum lifetime of a user certificate.
    pub fn max_user_certificate_ttl(&self) -> Duration {
        self.config.lifetimes().user
    }

    /// Returns all trusted CA certificates.
    pub fn bundles(&self) -> CaBundles {
        self.signing_cas.load().bundles()
    }

    /// Returns the certificate that this master presents to its peers, in PEM format.
    pub fn peer_certificate_pem(&self) -> String {
        self.peer.chain_pem()
    }

    /// Returns whether the node certificate in this master's own PKI directory names the Node with this UID. A Node's
    /// name does not prove that it runs on this machine, and neither does a file that cannot be read. Blocks.
    pub fn is_local_node(&self, uid: &str) -> bool {
        let Ok(credential) = self.dir.credential(files::NODE) else { return false };
        let identity = inspect::identity_of_pem(&credential.certificate_pem, &self.bundles());
        matches!(identity, Ok(Some(rpc::AuthenticatedCertIdentity::Node { uid: own, .. })) if own == uid)
    }

    /// Returns this master's PKI directory.
    pub fn dir(&self) -> &PkiDir {
        &self.dir
    }

    /// Subscribes to the CA bundles and renewal requests that are sent to nodes.
    pub fn watch_node_trust(&self) -> watch::Receiver<pb::Trust> {
        self.node_trust.subscribe()
    }

    /// Tells the nodes which key signs ServiceAccount tokens, if that has changed.
    pub fn announce_token_key(&self, id: &str) {
        self.node_trust.send_if_modified(|node_trust| {
            let differs = node_trust.token_key_id != id;
            id.clone_into(&mut node_trust.token_key_id);
            differs
        });
    }

    /// Reads the private keys of the next or previous CAs, which exist only during a rotation.
    ///
    /// # Errors
    /// Fails if the key files are corrupt.
    pub fn other_keys(&self, file_name: CaGeneration) -> Result<Option<[String; 3]>, PkiError> {
        self.dir.rotation_keys(file_name)
    }

    /// Writes a new set of CAs to disk and activates it. Reissues this master's certificates if their CA no longer
    /// signs.
    ///
    /// # Errors
    /// Fails if the CAs are invalid, in which case nothing changes, or if the files cannot be written.
    pub fn install(&self, generations: &CaKeySet, now: i64) -> Result<(), PkiError> {
        let CaKeySet { bundles, keys, next, previous } = generations;
        let signing_cas = CertificateAuthorities::from_parts(bundles, keys)?;
        for other in [next, previous].into_iter().flatten() {
            CertificateAuthorities::from_parts(bundles, other)?;
        }
        let bundles = signing_cas.bundles();
        let peer_server = tls::peer_server(&self.peer, &bundles)?;
        let api_server = tls::api_server(&self.api, &bundles, grace_period(&self.dir, &self.config))?;
        let peer_client = tls::peer_client(&self.peer, &bundles)?;
        let _one_at_a_time = self.lock();
        // This order ensures that after a crash every key has its certificate and no key that is still needed is lost.
        self.dir.write_bundles(&bundles.union(&self.bundles())?)?;
        if next.is_some() {
            self.dir.write_rotation_keys(CaGeneration::Next, next.as_ref())?;
        }
        self.dir.write_rotation_keys(CaGeneration::Previous, previous.as_ref())?;
        self.dir.write_authorities(&signing_cas)?;
        if next.is_none() {
            self.dir.write_rotation_keys(CaGeneration::Next, None)?;
        }
        let (signing_cas, serving_cas) = read_cas(&self.dir)?;
        self.identifier.replace(&bundles)?;
        self.peer_server.replace(peer_server);
        self.api_server.replace(api_server);
        self.peer_client.replace(peer_client);
        self.signing_cas.store(signing_cas.clone());
        self.serving_cas.store(serving_cas);
        let announced = self.node_trust.borrow().clone();
        self.node_trust.send_replace(trust_message(&signing_cas, announced)?);
        self.renew_where(now, |about, issuers| !is_issued_by(issuers, about))
    }

    /// Renews this master's certificates regardless of their age, and tells nodes to renew theirs.
    ///
    /// # Errors
    /// Fails if the certificates cannot be written.
    pub fn renew_all(&self, now: i64) -> Result<(), PkiError> {
        let _one_at_a_time = self.lock();
        self.renew_where(now, |_, _| true)?;
        self.node_trust.send_modify(|node_trust| node_trust.renew_before = now);
        Ok(())
    }

    fn renew_due(&self, now: i64) -> Result<(), PkiError> {
        let _one_at_a_time = self.lock();
        // After the clock was set back, no new certificate would satisfy an earlier request to renew.
        let current = self.clocks.now().as_second();
        if self.node_trust.borrow().renew_before > current {
            self.node_trust.send_modify(|node_trust| node_trust.renew_before = current);
        }

        self.renew_where(now, |about, issuers| is_due(about, issuers, now))?;
        self.renew_kubeconfig(&self.signing_cas(), now)
    }

    /// Makes the API port use the `certificate-grace-period` in effect.
    fn reload_grace_period(&self) -> Result<(), PkiError> {
        let _one_at_a_time = self.lock();
        self.api_server.replace(tls::api_server(&self.api, &self.bundles(), grace_period(&self.dir, &self.config))?);
        Ok(())
    }

    fn renew_where(
        &self,
        now: i64,
        wanted: impl Fn(&inspect::CertificateSummary, &CertificateAuthorities) -> bool,
    ) -> Result<(), PkiError> {
        let bundles = self.bundles();
        for (file_name, certificate, issuers) in
            [(files::PEER, &self.peer, self.signing_cas()), (files::API, &self.api, self.serving_cas())]
        {
            if wanted(&describe_certificate(&self.dir, &bundles, file_name)?, &issuers)
                || has_outdated_names(&self.dir, &self.config, file_name)?
            {
                renew(&self.dir, &issuers, &self.config, file_name, now)?;
                certificate.replace(&self.dir.credential(file_name)?, file_name)?;
                let grace = grace_period(&self.dir, &self.config);
                self.api_server.replace(tls::api_server(&self.api, &bundles, grace)?);
                tracing::info!(file_name, "certificate renewed");
            }
        }
        Ok(())
    }

    /// Renews the administrator's kubeconfig in the data directory, if there is one and it is due.
    fn renew_kubeconfig(&self, issuers: &CertificateAuthorities, now: i64) -> Result<(), PkiError> {
        let Some(path) = &self.config.kubeconfig else { return Ok(()) };
        let text = match std::fs::read_to_string(path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
            Err(source) => return Err(PkiError::File { path: path.clone(), source }),
        };
        // Leave a kubeconfig alone that a user has replaced.
        let Ok(pem) = kubeconfig::certificate(&text) else { return Ok(()) };
        let about = summarize(&pem, &issuers.signing_certificates().client, "the kubeconfig's certificate")?;
        let trusts = kubeconfig::ca_bundle(&text)? == issuers.bundles().client;
        if trusts && !about.issuer.is_empty() && !about.expiry.needs_renewal(now) {
            return Ok(());
        }
        let credential = kubeconfig::admin_credential(issuers, &self.config.lifetimes(), now)?;
        let renewed = kubeconfig::renewed(&text, &credential, &issuers.bundles().client)?;
        base::fs::replace_private(path, renewed).map_err(|source| PkiError::File { path: path.clone(), source })?;
        tracing::info!(path = %path.display(), "the administrator's kubeconfig was renewed");
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, ()> {
        self.update_lock.lock()
    }

    /// Returns the earliest expiry of this master's certificates in Unix seconds, and whether any renewal is overdue.
    pub fn earliest_expiry(&self, now: i64) -> (i64, bool) {
        let ends = self.expiries();
        (
            ends.iter().map(|end| end.not_after).min().unwrap_or_default(),
            ends.iter().any(|end| end.is_renewal_overdue(now)),
        )
    }

    /// Returns a problem if a signing CA is not valid now or has less than a tenth of its lifetime left.
    pub fn ca_problem(&self, now: i64) -> Option<Problem> {
        const ROTATE: &str = "`hactl cluster certs rotate-issuers`, and then the same command with --finish";
        let own = self.signing_cas.load().signing_certificates();
        let ends: Vec<_> =
            CaPurpose::ALL.into_iter().filter_map(|role| expiry(own.for_role(role), role.name()).ok()).collect();
        if ends.iter().any(|end| end.is_expired(now)) {
            let message = "has expired CAs, so kubectl and other clients reject its certificates";
            let problem = Problem::new(Code::CaRotationDue, message, format!("Run {ROTATE}"));
            return Some(problem.with_severity(Severity::Outage));
        }
        if ends.iter().any(|end| now < end.not_before) {
            let remedy = format!("If the clock is right, run {ROTATE}");
            return Some(Problem::new(Code::CaRotationDue, "has CAs that are not valid yet by its clock", remedy));
        }

        // A CA that is valid from the Unix epoch does not show its lifetime.
        let ttl = i64::try_from(self.config.lifetimes().issuer.as_secs()).unwrap_or(i64::MAX);
        let soon = ends.iter().any(|end| (end.not_after - now) * 10 < ttl.min(end.not_after - end.issued()));
        soon.then(|| Problem::new(Code::CaRotationDue, "has CAs that expire soon", format!("Run {ROTATE}")))
    }

    fn export_metrics(&self) {
        let own = self.signing_cas.load().signing_certificates();
        let ends = CaPurpose::ALL.map(|role| expiry(own.for_role(role), role.name()));
        if let Some(first) = ends.into_iter().flatten().map(|end| end.not_after).min() {
            metrics::gauge!("hactl_certificate_end_seconds", "certificate" => "ca").set(first as f64);
        }
        for file_name in MASTER_CERTIFICATES {
            let pem = self.dir.credential(file_name).map(|pair| pair.certificate_pem);
            if let Ok(end) = pem.and_then(|pem| expiry(&pem, file_name)) {
                metrics::gauge!("hactl_certificate_end_seconds", "certificate" => file_name).set(end.not_after as f64);
            }
        }
    }

    fn expiries(&self) -> Vec<inspect::CertificateValidity> {
        let end = |file_name| expiry(&self.dir.credential(file_name).ok()?.certificate_pem, file_name).ok();
        MASTER_CERTIFICATES.into_iter().filter_map(end).collect()
    }

    /// Lists this master's own certificates and the CAs that it trusts.
    pub fn certificates(&self) -> Vec<pb::CertificateInfo> {
        let bundles = self.bundles();
        let own = read_certificates(&self.dir, &MASTER_CERTIFICATES);

        let mut cache = self.cache.lock();
        if cache.bundles != bundles || cache.own != own {
            let list = list_certificates(&self.dir, &bundles, &self.config.name, &own);
            *cache = CertificateCache { bundles, own, list };
        }
        cache.list.clone()
    }

    /// Waits for `duration`, or until shortly after the clock has stepped since `steps` read it.
    async fn wait(&self, mut steps: Detector, duration: Duration) {
        let now_ms = || self.clocks.now().as_millisecond();
        if steps.check(now_ms()).is_some() || sleep_or_step(duration, now_ms).await {
            // The other masters may contradict the new time.
            tokio::time::sleep(2 * crate::clock::INTERVAL).await;
        }
    }

    /// Renews this master's certificates and the administrator's kubeconfig when they are due, until `shutdown`.
    pub async fn run(self: Arc<Self>, shutdown: CancellationToken) {
        let mut node_trust = self.watch_node_trust();
        let mut address = self.config.address.subscribe();
        let mut settings = self.config.cluster_settings.subscribe();
        let mut loaded_grace = None;
        loop {
            let steps = Detector::new(self.clocks.now().as_millisecond());
            let trust = self.clone();
            let at = self.clocks.now().as_second();
            let grace = Some(self.config.cluster_settings.current().certificate_grace_period);
            let renewed = task::blocking(move || {
                if grace != loaded_grace {
                    trust.reload_grace_period()?;
                }
                trust.renew_due(at)
            });
            let renewed = task::catch_panic("certificates", "renew", renewed).await;
            if matches!(renewed, Ok(Ok(()))) {
                loaded_grace = grace;
            }
            if let Ok(Err(error)) = renewed {
                tracing::error!(%error, "failed to renew a certificate; will retry");
            }
            self.export_metrics();
            let due = self.expiries().iter().map(|end| end.renew_at()).min().unwrap_or_default();
            let remaining = Duration::from_secs(u64::try_from(due - self.clocks.now().as_second()).unwrap_or(0));
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = self.wait(steps, remaining.clamp(MIN_CHECK_INTERVAL, MAX_CHECK_INTERVAL)) => {}
                // The CAs have changed, so the kubeconfig must be updated.
                Ok(()) = node_trust.changed() => {}
                Ok(()) = address.changed() => {}
                Ok(()) = settings.changed() => {}
            }
        }
    }
}

/// Returns `previous` with the CAs of `issuers`.
fn trust_message(issuers: &CertificateAuthorities, previous: pb::Trust) -> Result<pb::Trust, PkiError> {
    let bundles = issuers.bundles();
    Ok(pb::Trust {
        peer_issuer_pem: bundles.peer,
        node_issuer_pem: bundles.node,
        client_issuer_pem: bundles.client,
        signs_with: fingerprint(&issuers.signing_certificates().node, "node")?,
        ..previous
    })
}

/// Returns the fingerprint of the first certificate in a PEM bundle.
fn fingerprint(bundle: &str, what: &str) -> Result<String, PkiError> {
    Ok(inspect::short_fingerprint(&inspect::certificates(bundle, what)?[0]))
}

/// Reads the signing CAs and the CAs for API serving certificates from disk.
pub(crate) fn read_cas(dir: &PkiDir) -> Result<(Arc<CertificateAuthorities>, Arc<CertificateAuthorities>), PkiError> {
    let signing_cas = Arc::new(dir.authorities()?);
    let serving_cas = match dir.rotation_keys(CaGeneration::Previous)? {
        Some(keys) => Arc::new(CertificateAuthorities::from_parts(&signing_cas.bundles(), &keys)?),
        None => signing_cas.clone(),
    };
    Ok((signing_cas, serving_cas))
}

/// Describes a certificate in the PKI directory, identifying its issuer among the trusted CAs of its role.
fn describe_certificate(
    dir: &PkiDir,
    bundles: &CaBundles,
    file_name: &str,
) -> Result<inspect::CertificateSummary, PkiError> {
    summarize(&dir.credential(file_name)?.certificate_pem, bundle_for(file_name, bundles), file_name)
}

fn bundle_for<'a>(file_name: &str, bundles: &'a CaBundles) -> &'a str {
    match file_name {
        files::PEER => &bundles.peer,
        files::NODE => &bundles.node,
        _ => &bundles.client,
    }
}

fn is_issued_by(issuers: &CertificateAuthorities, about: &inspect::CertificateSummary) -> bool {
    let own = issuers.signing_certificates();
    CaPurpose::ALL
        .into_iter()
        .any(|role| fingerprint(own.for_role(role), role.name()).is_ok_and(|own| own == about.issuer))
}

fn is_due(about: &inspect::CertificateSummary, issuers: &CertificateAuthorities, now: i64) -> bool {
    about.expiry.needs_renewal(now) || !is_issued_by(issuers, about)
}

/// Returns whether this is the API serving certificate and the master's address or `tls-san` has changed since it was
/// issued.
fn has_outdated_names(dir: &PkiDir, config: &Config, file_name: &str) -> Result<bool, PkiError> {
    Ok(file_name == files::API
        && inspect::server_names(&dir.credential(file_name)?.certificate_pem, file_name)?
            != config.api_name().subject_alt_names())
}

fn grace_period(dir: &PkiDir, config: &Config) -> GracePeriod {
    GracePeriod { length: config.cluster_settings.current().certificate_grace_period, skipped: skipped_time(dir) }
}

/// Reads the skipped time. Without it, the grace period is only stricter.
fn skipped_time(dir: &PkiDir) -> SkippedTime {
    dir.skipped_time().unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to read the time that this master has skipped; assuming none");
        SkippedTime::default()
    })
}

/// Updates the skipped time from the peer certificate that is about to be replaced.
fn record_skipped_time(dir: &PkiDir, now: i64) -> Result<(), PkiError> {
    // A damaged certificate shows no time, and must still be replaced.
    let old = dir.credential(files::PEER).and_then(|old| expiry(&old.certificate_pem, files::PEER));
    let Ok(old) = old else { return Ok(()) };
    let known = skipped_time(dir);
    let skipped = known.after_renewal(old, now);
    if skipped == known { Ok(()) } else { dir.write_skipped_time(skipped) }
}

/// Reads a certificate and its key, and checks that they belong together.
fn read_pair(dir: &PkiDir, file_name: &str) -> Result<CertifiedKeyPem, PkiError> {
    let pair = dir.credential(file_name)?;
    ReloadableCertificate::new(&pair, file_name)?;
    Ok(pair)
}

/// Returns whether a certificate has its key, and the signature of a trusted CA. It may have expired.
fn is_intact(dir: &PkiDir, bundles: &CaBundles, file_name: &str) -> bool {
    read_pair(dir, file_name).is_ok()
        && describe_certificate(dir, bundles, file_name).is_ok_and(|about| !about.issuer.is_empty())
}

/// Replaces a certificate with the one that `sign` makes of a signing request. The key is replaced too: certificates
/// are public, so a stolen key would otherwise work with every later one.
fn reissue(dir: &PkiDir, file_name: &str, sign: &dyn Fn(&str) -> Result<String, PkiError>) -> Result<(), PkiError> {
    let (key_pem, csr) = signing_request()?;
    dir.write_credential(file_name, &CertifiedKeyPem { certificate_pem: sign(&csr)?, key_pem })
}

/// Reissues one of this master's certificates.
fn renew(
    dir: &PkiDir,
    issuers: &CertificateAuthorities,
    config: &Config,
    file_name: &str,
    now: i64,
) -> Result<(), PkiError> {
    let lifetimes = config.lifetimes();
    if file_name == files::API {
        return reissue(dir, file_name, &|csr| issuers.issue_api(csr, &config.api_name(), lifetimes.api, now));
    }
    record_skipped_time(dir, now)?;
    let name = PeerSubject { cluster_id: config.cluster_id.clone(), epoch: config.epoch, member: config.member_id };
    reissue(dir, file_name, &|csr| issuers.issue_peer(csr, &name, lifetimes.peer, now))
}

/// Reissues the certificate of the node on this master's machine.
fn renew_node(issuers: &CertificateAuthorities, config: &Config, name: &str, uid: &str) -> Result<(), PkiError> {
    let subject = NodeSubject { cluster_id: config.cluster_id.clone(), name: name.to_owned(), uid: uid.to_owned() };
    let sign = |csr: &str| issuers.issue_node(csr, &subject, config.lifetimes().node, rpc::pki::unix_now());
    reissue(&PkiDir::new(&config.data_dir), files::NODE, &sign)
}

/// Replaces the certificate of the node on this master's machine if it or its key is missing or damaged. Call it
/// before that node starts. Blocks.
///
/// # Errors
/// Fails if the CAs cannot be read, or the files cannot be written.
pub fn repair_node_certificate(config: &Config, name: &str, uid: &str) -> Result<(), PkiError> {
    let dir = PkiDir::new(&config.data_dir);
    if is_intact(&dir, &dir.bundles()?, files::NODE) {
        return Ok(());
    }
    tracing::warn!(file_name = files::NODE, "a certificate or its key is missing or damaged; issuing another");
    renew_node(&dir.authorities()?, config, name, uid)
}

/// Returns the file name and the PEM text of each named certificate that can be read.
fn read_certificates(dir: &PkiDir, file_names: &[&'static str]) -> Vec<(&'static str, String)> {
    file_names.iter().filter_map(|&name| Some((name, dir.credential(name).ok()?.certificate_pem))).collect()
}

/// Lists the `own` certificates, as [`read_certificates`] returns them, and the trusted CAs, for display.
fn list_certificates(
    dir: &PkiDir,
    bundles: &CaBundles,
    holder: &str,
    own: &[(&str, String)],
) -> Vec<pb::CertificateInfo> {
    let file = |name: &str| dir.path().join(name).display().to_string();
    let info = |holder: &str, name: String, about: inspect::CertificateSummary, file: String| pb::CertificateInfo {
        holder: holder.to_owned(),
        name,
        not_before: about.expiry.not_before,
        not_after: about.expiry.not_after,
        issuer: about.issuer,
        serial: about.serial,
        file,
        trust: String::new(),
    };
    let mut all: Vec<_> = own
        .iter()
        .filter_map(|(name, pem)| Some((name, summarize(pem, bundle_for(name, bundles), name).ok()?)))
        .map(|(file_name, about)| info(holder, (*file_name).to_owned(), about, file(&format!("{file_name}.pem"))))
        .collect();
    for role in CaPurpose::ALL {
        let certificates = inspect::certificates(bundles.for_role(role), role.name()).unwrap_or_default();
        for certificate in certificates {
            let pem = rpc::pki::certificate_to_pem(&certificate);
            let Ok(about) = summarize(&pem, &pem, role.name()) else { continue };
            let name = format!("{} issuer", role.name());
            all.push(info("cluster", name, about, file(&format!("{}-issuer.pem", role.name()))));
        }
    }
    all
}

/// Identifies the stopped master, and optionally its node, whose certificates [`renew_offline`] renews.
#[derive(Clone, Debug)]
pub struct RenewalOptions {
    /// Configuration of the stopped master.
    pub config: Config,
    /// Name and UID of the Node on this machine, if it is also a node.
    pub node: Option<(String, String)>,
}

/// Renews the certificates and kubeconfig of a stopped master with the CA keys in its data directory, and lists the
/// resulting certificates. Blocks.
///
/// Expired CAs still sign: masters, nodes and hactl's own clients ignore the expiry of a trusted CA, so the cluster can
/// start again and rotate its CAs. Other clients reject the certificates until then.
///
/// # Errors
/// Fails if the data directory is not a master's, or the files cannot be written.
pub fn renew_offline(offline: &RenewalOptions, kubeconfig: &PathBuf) -> Result<Vec<pb::CertificateInfo>, crate::Error> {
    let config = &offline.config;
    super::key_files::check(&config.data_dir)?;
    let dir = PkiDir::new(&config.data_dir);
    let (issuers, serving_cas) = read_cas(&dir)?;
    let now = rpc::pki::unix_now();
    let mut file_name = MASTER_CERTIFICATES.to_vec();
    renew(&dir, &issuers, config, files::PEER, now)?;
    renew(&dir, &serving_cas, config, files::API, now)?;
    if let Some((name, uid)) = &offline.node {
        renew_node(&issuers, config, name, uid)?;
        file_name.push(files::NODE);
    }
    let credential = kubeconfig::admin_credential(&issuers, &config.lifetimes(), now)?;
    let bundles = issuers.bundles();
    let text = std::fs::read_to_string(kubeconfig).unwrap_or_default();
    let text = kubeconfig::renewed(&text, &credential, &bundles.client).unwrap_or_else(|_| {
        let server = kubeconfig::KubeconfigServer {
            context: "hactl".to_owned(),
            url: format!("https://{}", config.advertise_api),
            tls_name: Some(tls::API_NAME.to_owned()),
        };
        kubeconfig::render(kubeconfig::ADMIN_USER, &[server], &credential, &bundles)
    });
    base::fs::replace_private(kubeconfig, text)
        .map_err(|source| PkiError::File { path: kubeconfig.clone(), source })?;
    Ok(list_certificates(&dir, &bundles, &config.name, &read_certificates(&dir, &file_name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_damaged_node_certificate_is_replaced() {
        let data_dir = tempfile::tempdir().expect("dir");
        let config = Config::new(data_dir.path(), "c1", 1);
        let dir = PkiDir::new(data_dir.path());
        let issuers = CertificateAuthorities::create("c1", &config.lifetimes(), rpc::pki::unix_now()).expect("CAs");
        dir.write_authorities(&issuers).expect("written");
        let repaired = || {
            repair_node_certificate(&config, "n1", "uid-1").expect("repaired");
            read_pair(&dir, files::NODE).expect("a matching pair")
        };

        let first = repaired();
        assert_eq!(repaired(), first);

        // The last case is a valid key of another certificate.
        for (name, text) in [("node.pem", ""), ("node.key", "\0"), ("node.key", first.key_pem.as_str())] {
            std::fs::write(dir.path().join(name), text).expect("write");
            let identity = inspect::identity_of_pem(&repaired().certificate_pem, &issuers.bundles()).expect(name);
            assert!(matches!(identity, Some(rpc::AuthenticatedCertIdentity::Node { uid, .. }) if uid == "uid-1"));
        }
    }

    #[test]
    fn cas_are_reported_in_the_last_tenth_of_their_lifetime() {
        let data_dir = tempfile::tempdir().expect("dir");
        let config = Config::new(data_dir.path(), "c1", 1);
        let dir = PkiDir::new(data_dir.path());
        let created = rpc::pki::unix_now();
        let lifetimes = config.lifetimes();
        dir.write_authorities(&CertificateAuthorities::create("c1", &lifetimes, created).expect("CAs"))
            .expect("written");
        let trust = CertificateManager::load(dir, config, created).expect("loaded");
        let lifetime = i64::try_from(lifetimes.issuer.as_secs()).expect("in range");
        let at_percent = |percent: i64| trust.ca_problem(created + lifetime * percent / 100);
        assert_eq!(at_percent(89), None);

        for (percent, severity) in [(91, Severity::Warning), (101, Severity::Outage)] {
            let problem = at_percent(percent).expect("a problem");
            assert_eq!((problem.code, problem.severity), (Code::CaRotationDue, severity));
            assert!(problem.remedy.contains("`hactl cluster certs rotate-issuers`"), "{problem:?}");
        }
    }
}
