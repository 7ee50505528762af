//! Renews the node's certificate and updates its trusted CA bundles.
//!
//! The certificate is renewed with a new key at two thirds of its lifetime, or when the masters request it. The next
//! connection uses the new one. Within the masters' `certificate-grace-period`, an expired certificate is still
//! accepted, but only for renewal. So is a certificate that is not valid yet because a clock was wrong when it was
//! issued.
//!
//! **Invariant:** a trust update from the masters is written to disk before it takes effect.

use std::time::Duration;

use base::backoff::Backoff;
use base::clock_step::{Detector, sleep_or_step};
use base::task::blocking;
use rpc::client::{FailoverClient, MastersUnreachable};
use rpc::clock;
use rpc::pb;
use rpc::pb::node_session_client::NodeSessionClient;
use rpc::pki::{self, CaBundles, CertifiedKeyPem, NodeCertificateReport, PkiDir, files};
use rpc::tls;
use tokio::sync::watch;

use crate::config::Config;

/// Maximum interval between two checks of the certificate's expiry. A jump of the clock causes one too.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(600);
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Maximum pause after a renewal that gave a certificate which is due at once, because a clock is wrong.
const MAX_SKEWED_PAUSE_SECONDS: i64 = 30;
const RENEW_TIMEOUT: Duration = Duration::from_secs(10);

/// The error for a node whose certificate or CA bundles cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("the node's certificate cannot be used: {0}; join this machine again with `hactl cluster join`")]
pub struct UnreadableCertificate(pki::PkiError);

/// The reason why the node's certificate was not renewed. The renewal is retried.
#[derive(Debug, thiserror::Error)]
enum CertificateRenewalError {
    /// A file cannot be read or written, or the new certificate does not match the key.
    #[error(transparent)]
    Pki(#[from] pki::PkiError),
    /// No master can be reached.
    #[error(transparent)]
    Unreachable(#[from] MastersUnreachable),
    /// The master rejected the request with this message.
    #[error("{0}")]
    Rejected(String),
    /// The master did not respond in time.
    #[error("the renewal request timed out")]
    Timeout,
    /// The request failed, and the current certificate has expired.
    #[error(
        "{0}. The certificate has expired, unless this machine's clock is wrong. \
         Masters renew it within their setting certificate-grace-period: raise it \
         there until this node is back, or register the node again as `hactl doctor` describes"
    )]
    Expired(Box<CertificateRenewalError>),
    /// The new certificate is not valid according to this machine's clock.
    #[error(
        "the new certificate is valid from {not_before} to {not_after}, but the local Unix time is {now}: synchronize \
         the clocks"
    )]
    NotValidNow { not_before: i64, not_after: i64, now: i64 },
}

/// Background task that renews the node's certificate and stores CA bundle updates from the masters.
#[derive(Clone)]
pub struct NodeCertificateManager {
    dir: PkiDir,
    masters: FailoverClient,
    certificate: tls::ReloadableCertificate,
    /// The latest trust update from the masters.
    trust_updates: watch::Receiver<Option<pb::Trust>>,
    report: watch::Sender<NodeCertificateReport>,
}

/// Handles through which the session and the Node status task communicate with the certificate manager.
pub struct CertificateChannels {
    /// Client for the masters that authenticates with the node's current certificate.
    pub masters: FailoverClient,
    /// Passes trust updates from the session to the certificate manager.
    pub trust_updates: watch::Sender<Option<pb::Trust>>,
    /// Description of the current certificate, published in an annotation of the Node.
    pub report: watch::Receiver<NodeCertificateReport>,
}

impl NodeCertificateManager {
    /// Loads the node's certificate and CA bundles from the data directory.
    ///
    /// # Errors
    /// Fails if the certificate or the CA bundles cannot be read.
    pub fn load(config: &Config) -> Result<(Self, CertificateChannels), UnreadableCertificate> {
        let dir = PkiDir::new(&config.data_dir);
        let certificate =
            tls::ReloadableCertificate::new(&dir.credential(files::NODE).map_err(UnreadableCertificate)?, "node")
                .map_err(UnreadableCertificate)?;
        let client = tls::api_client(&dir.bundles().map_err(UnreadableCertificate)?.client, Some(&certificate))
            .map_err(UnreadableCertificate)?;
        let masters = FailoverClient::new(config.masters.clone(), tls::for_node(&client));
        let (told, seen) = watch::channel(None);
        let reported = watch::Sender::new(read_report(&dir).map_err(UnreadableCertificate)?);
        let known = CertificateChannels { masters: masters.clone(), trust_updates: told, report: reported.subscribe() };
        Ok((Self { dir, masters, certificate, trust_updates: seen, report: reported }, known))
    }

    /// Renews the certificate when it is due and applies trust updates. Never returns.
    pub async fn run(mut self) {
        let mut backoff = Backoff::new(2 * MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        let failures = metrics::counter!("kubelet_certificate_manager_client_expiration_renew_errors");
        loop {
            let reported = self.trust_updates.borrow_and_update().clone();
            let mut steps = Detector::new(clock::now_ms());
            let pause = match self.reconcile(reported.as_ref()).await {
                Ok(pause) => {
                    backoff.reset();
                    pause
                }
                Err(error) => {
                    failures.increment(1);
                    tracing::warn!(%error, "failed to renew the node's certificate; retrying");
                    backoff.next_delay()
                }
            };
            let pause = if steps.check(clock::now_ms()).is_some() { MIN_RETRY_DELAY } else { pause };
            tokio::select! {
                _ = sleep_or_step(pause, clock::now_ms) => {}
                Ok(()) = self.trust_updates.changed() => {}
            }
        }
    }

    /// Applies a trust update and renews the certificate if it is due. Returns the time until the next check.
    async fn reconcile(&self, reported: Option<&pb::Trust>) -> Result<Duration, CertificateRenewalError> {
        if let Some(reported) = reported {
            let manager = self.clone();
            let reported = reported.clone();
            blocking(move || manager.update_trust(&reported)).await?;
        }
        let now = pki::unix_now();
        let current = read_report(&self.dir)?;
        if is_due(&current, reported, now) {
            self.renew(&current, now).await?;
        }
        let current = read_report(&self.dir)?;
        let end = expiry(&current);
        self.report.send_if_modified(|known| {
            let differs = *known != current;
            *known = current;
            differs
        });
        Ok(time_until_check(end, pki::unix_now()))
    }

    fn update_trust(&self, reported: &pb::Trust) -> Result<(), pki::PkiError> {
        let bundles = CaBundles {
            peer: reported.peer_issuer_pem.clone(),
            node: reported.node_issuer_pem.clone(),
            client: reported.client_issuer_pem.clone(),
        };
        let client = tls::api_client(&bundles.client, Some(&self.certificate))?;
        // A master on this machine shares the files, and may have written them already.
        if bundles.pin()? != self.dir.bundles()?.pin()? {
            self.dir.write_bundles(&bundles)?;
            tracing::info!("updated the trusted CA bundles");
        }
        self.masters.set_tls(tls::for_node(&client));
        Ok(())
    }

    async fn renew(&self, current: &NodeCertificateReport, now: i64) -> Result<(), CertificateRenewalError> {
        let (key_pem, request) = pki::signing_request()?;
        let asked = async {
            let (_, channel) = self.masters.connect().await?;
            let asked = pb::RenewRequest { csr_pem: request };
            let response = NodeSessionClient::new(channel).renew_certificate(asked).await;
            response.map_err(|status| CertificateRenewalError::Rejected(status.message().to_owned()))
        };
        let response = match tokio::time::timeout(RENEW_TIMEOUT, asked).await {
            Ok(Ok(response)) => response.into_inner(),
            Ok(Err(reason)) => {
                // Another master may accept the request.
                self.masters.fail_over();
                return Err(if expiry(current).is_expired(now) {
                    CertificateRenewalError::Expired(Box::new(reason))
                } else {
                    reason
                });
            }
            Err(_) => return Err(CertificateRenewalError::Timeout),
        };
        let credential = CertifiedKeyPem { certificate_pem: response.certificate_pem, key_pem };
        // A certificate that does not match the key, or is not valid now, must not replace the current one.
        tls::ReloadableCertificate::new(&credential, "node")?;
        let made = pki::expiry(&credential.certificate_pem, "the node certificate")?;
        if let Some(reason) = validity_error(made, pki::unix_now()) {
            self.masters.fail_over();
            return Err(reason);
        }
        let dir = self.dir.clone();
        let written = credential.clone();
        blocking(move || dir.write_credential(files::NODE, &written)).await?;
        self.certificate.replace(&credential, "node")?;
        tracing::info!("the node's certificate was renewed");
        Ok(())
    }
}

fn time_until_check(validity: pki::CertificateValidity, now: i64) -> Duration {
    let seconds = match validity.needs_renewal(now) {
        true => ((validity.not_after - now) / 4).min(MAX_SKEWED_PAUSE_SECONDS),
        false => validity.renew_at() - now,
    };
    Duration::from_secs(u64::try_from(seconds).unwrap_or(0)).clamp(MIN_RETRY_DELAY, MAX_CHECK_INTERVAL)
}

/// Returns the error for a newly issued certificate that is not valid according to this machine's clock.
fn validity_error(validity: pki::CertificateValidity, now: i64) -> Option<CertificateRenewalError> {
    let pki::CertificateValidity { not_before, not_after } = validity;
    (!validity.is_valid_at(now)).then_some(CertificateRenewalError::NotValidNow { not_before, not_after, now })
}

fn is_due(current: &NodeCertificateReport, reported: Option<&pb::Trust>, now: i64) -> bool {
    let end = expiry(current);
    let unwanted =
        reported.is_some_and(|reported| current.issuer != reported.signs_with || end.issued() < reported.renew_before);
    unwanted || end.needs_renewal(now)
}

fn expiry(reported: &NodeCertificateReport) -> pki::CertificateValidity {
    pki::CertificateValidity { not_before: reported.not_before, not_after: reported.not_after }
}

/// Describes the certificate and CA bundles that are on disk.
fn read_report(dir: &PkiDir) -> Result<NodeCertificateReport, pki::PkiError> {
    let bundles = dir.bundles()?;
    let about = pki::summarize(&dir.credential(files::NODE)?.certificate_pem, &bundles.node, "the node certificate")?;
    Ok(NodeCertificateReport {
        not_before: about.expiry.not_before,
        not_after: about.expiry.not_after,
        serial: about.serial,
        issuer: about.issuer,
        trust: bundles.pin()?,
        file: dir.path().join("node.pem").display().to_string(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn new_cas_take_effect_although_a_master_has_already_written_them() {
        let now = pki::unix_now();
        let lifetimes = pki::CertificateLifetimes::default();
        let [old, new] =
            ["old", "new"].map(|id| pki::CertificateAuthorities::create(id, &lifetimes, now).expect("CAs"));
        let (key_pem, csr) = pki::signing_request().expect("a key");
        let node = pki::NodeSubject { cluster_id: "c".into(), name: "n".into(), uid: "u".into() };
        let certificate_pem = new.issue_node(&csr, &node, lifetimes.node, now).expect("signed");

        let data = tempfile::tempdir().expect("a directory");
        let dir = PkiDir::new(data.path());
        std::fs::create_dir_all(dir.path()).expect("created");
        dir.write_bundles(&old.bundles()).expect("written");
        let credential = CertifiedKeyPem { certificate_pem, key_pem };
        dir.write_credential(files::NODE, &credential).expect("written");
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let masters = vec![listener.local_addr().expect("an address").to_string()];
        let config = Config { data_dir: data.path().to_owned(), masters, ..Config::default() };
        let (manager, channels) = NodeCertificateManager::load(&config).expect("loaded");

        dir.write_bundles(&new.bundles()).expect("written");
        let CaBundles { peer: peer_issuer_pem, node: node_issuer_pem, client: client_issuer_pem } = new.bundles();
        let update = pb::Trust { peer_issuer_pem, node_issuer_pem, client_issuer_pem, ..Default::default() };
        manager.update_trust(&update).expect("applied");

        let (key_pem, csr) = pki::signing_request().expect("a key");
        let api = pki::ApiServerSubject { member: 1, hosts: Vec::new(), shared_ips: Vec::new() };
        let certificate_pem = new.issue_api(&csr, &api, lifetimes.api, now).expect("signed");
        let serving = tls::ReloadableCertificate::new(&CertifiedKeyPem { certificate_pem, key_pem }, "API");
        let server = tls::api_server(&serving.expect("a pair"), &new.bundles(), Duration::ZERO).expect("a server");
        let connecting = tokio::spawn(async move { channels.masters.connect().await });
        let (stream, _) = listener.accept().await.expect("a connection");
        tokio_rustls::TlsAcceptor::from(server).accept(stream).await.expect("the node trusts the new CA");
        connecting.abort();
    }

    #[test]
    fn a_wrong_clock_neither_postpones_the_check_nor_causes_a_busy_loop() {
        // Issued at 0, due at 60,000.
        let validity = pki::CertificateValidity { not_before: -3600, not_after: 90_000 };
        for (now, seconds) in [(-9_000, 30), (0, 600), (59_990, 10), (70_000, 30), (89_999, 1)] {
            assert_eq!(time_until_check(validity, now).as_secs(), seconds, "{now}");
        }
    }

    #[test]
    fn certificate_outside_its_validity_period_is_rejected() {
        let made = pki::CertificateValidity { not_before: 940, not_after: 1060 };
        for (now, taken) in [(939, false), (940, true), (1059, true), (1060, false)] {
            assert_eq!(validity_error(made, now).is_none(), taken, "{now}");
        }
    }

    #[test]
    fn renewal_is_due_at_two_thirds_before_validity_and_on_request() {
        // Issued at 1000, expires at 1060.
        let current = NodeCertificateReport {
            not_before: 940,
            not_after: 1060,
            issuer: "a".into(),
            ..NodeCertificateReport::default()
        };
        let reported = |signs_with: &str, renew_before| pb::Trust {
            signs_with: signs_with.into(),
            renew_before,
            ..Default::default()
        };
        for (reported, now, want) in [
            (None, 939, true),
            (None, 940, false),
            (None, 1039, false),
            (None, 1040, true),
            (Some(reported("a", 0)), 1001, false),
            (Some(reported("b", 0)), 1001, true),
            (Some(reported("a", 1000)), 1001, false),
            (Some(reported("a", 1001)), 1001, true),
        ] {
            assert_eq!(is_due(&current, reported.as_ref(), now), want, "{reported:?} at {now}");
        }
    }
}
