//! Creates the certificate authorities (CAs) and signs certificate requests. A request supplies only its public key;
//! the signer chooses the subject, names, usages and lifetime.

use std::net::IpAddr;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose, SanType, SerialNumber, date_time_ymd,
};
use ring::rand::{SecureRandom, SystemRandom};

use super::request::{self, CertificateKeyUsages, CertificateSigningParams};
use super::{CaBundles, CaPurpose, CertifiedKeyPem, PkiError, inspect};

/// Lifetime of the certificate of a kubelet's port. It is short, because clients learn of no revocation when the node
/// is deleted or another machine gets its address.
pub const KUBELET_SERVING_TTL: Duration = Duration::from_secs(3600);

/// The lifetimes of the cluster's certificates. Each is renewed after two thirds of its lifetime.
#[derive(Clone, Copy, Debug, serde::Serialize, serde::Deserialize)]
pub struct CertificateLifetimes {
    /// Lifetime of the CA certificates.
    pub issuer: Duration,
    /// Lifetime of a master's certificate for the peer port.
    pub peer: Duration,
    /// Lifetime of a kubelet's client certificate.
    pub node: Duration,
    /// Lifetime of an API server certificate.
    pub api: Duration,
    /// Lifetime of a user's client certificate.
    pub user: Duration,
}

impl Default for CertificateLifetimes {
    fn default() -> Self {
        const DAY: u64 = 24 * 3600;
        Self {
            issuer: Duration::from_secs(3650 * DAY),
            peer: Duration::from_secs(90 * DAY),
            node: Duration::from_secs(90 * DAY),
            api: Duration::from_secs(90 * DAY),
            user: Duration::from_secs(365 * DAY),
        }
    }
}

/// The identity in a Raft member's peer certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerSubject {
    /// ID of the cluster that the member belongs to.
    pub cluster_id: String,
    /// The cluster's epoch when the certificate was issued. A restore or recovery raises it.
    pub epoch: u64,
    /// The Raft member ID.
    pub member: u64,
}

impl PeerSubject {
    /// Returns the DNS name by which other members verify that they reached this member.
    pub fn dns(cluster_id: &str, member: u64) -> String {
        format!("member-{member}.{cluster_id}.hactl")
    }

    /// Returns the DNS name that all members' certificates have, for clients that know an address but not its member
    /// ID.
    pub fn any_dns(cluster_id: &str) -> String {
        format!("member.{cluster_id}.hactl")
    }

    fn uri(&self) -> String {
        format!("hactl://{}/member/{}/epoch/{}", self.cluster_id, self.member, self.epoch)
    }
}

/// The identity in a kubelet's client certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeSubject {
    /// ID of the cluster that the node belongs to.
    pub cluster_id: String,
    /// Name of the Node object.
    pub name: String,
    /// UID of the Node object, so that deleting the Node revokes the certificate.
    pub uid: String,
}

impl NodeSubject {
    fn uri(&self) -> String {
        format!("hactl://{}/node/{}/{}", self.cluster_id, self.name, self.uid)
    }
}

/// The names and addresses in an API server's certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiServerSubject {
    /// The Raft member ID of the master that runs the API server.
    pub member: u64,
    /// Host names and IP addresses, without ports, at which users reach this API server.
    pub hosts: Vec<String>,
    /// The IP addresses that all masters share, such as the ClusterIP of the `kubernetes` Service.
    pub shared_ips: Vec<IpAddr>,
}

impl ApiServerSubject {
    /// Returns the certificate's subject alternative names, in the form of [`inspect::server_names`].
    pub fn subject_alt_names(&self) -> Vec<String> {
        let fixed = [
            "localhost",
            "kubernetes",
            "kubernetes.default",
            "kubernetes.default.svc",
            "kubernetes.default.svc.cluster.local",
            "127.0.0.1",
            "::1",
        ];
        let shared = Vec::from_iter(self.shared_ips.iter().map(IpAddr::to_string));
        let mut names: Vec<String> = Vec::new();
        for host in fixed.into_iter().chain(self.hosts.iter().chain(&shared).map(String::as_str)) {
            let host = host.trim_start_matches('[').trim_end_matches(']');
            let host = host.parse::<IpAddr>().map_or_else(|_| host.to_owned(), |address| address.to_string());
            if !host.is_empty() && !names.contains(&host) {
                names.push(host);
            }
        }
        names
    }
}

/// A certificate authority for one role, with its signing key.
pub struct CertificateAuthority {
    role: CaPurpose,
    /// The trusted CA certificates. The key belongs to the first; the others are present only during a rotation.
    bundle_pem: String,
    certificate_pem: String,
    key: KeyPair,
}

/// The cluster's three certificate authorities with their keys, as every master holds them.
pub struct CertificateAuthorities {
    /// The CA that signs the certificates of Raft members.
    pub peer: CertificateAuthority,
    /// The CA that signs the client and serving certificates of kubelets.
    pub node: CertificateAuthority,
    /// The CA that signs the certificates of users and API servers.
    pub client: CertificateAuthority,
}

impl std::fmt::Debug for CertificateAuthorities {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("CertificateAuthorities(keys withheld)")
    }
}

/// Generates a private key and a certificate signing request for it, and returns both in PEM.
///
/// # Errors
/// Fails if the system's random number generator fails.
pub fn signing_request() -> Result<(String, String), PkiError> {
    let key = new_key()?;
    let request = CertificateParams::default().serialize_request(&key).map_err(issue_error)?;
    Ok((key.serialize_pem(), request.pem().map_err(issue_error)?))
}

/// Generates a key and a certificate signing request that names a user and one group. Returns both in PEM, the key
/// first.
///
/// # Errors
/// Fails if the system's random number generator fails.
pub fn user_signing_request(user: &str, group: &str) -> Result<(String, String), PkiError> {
    let key = new_key()?;
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, group);
    params.distinguished_name.push(DnType::CommonName, user);
    let request = params.serialize_request(&key).map_err(issue_error)?;
    Ok((key.serialize_pem(), request.pem().map_err(issue_error)?))
}

/// Creates a front-proxy CA and a client certificate for `client_name` at the Unix time `now`. Returns the CA's
/// certificate in PEM and the client's credential. The CA's key is discarded, so it never signs anything else.
///
/// # Errors
/// Fails if the system's random number generator fails.
pub fn front_proxy(client_name: &str, life: Duration, now: i64) -> Result<(String, CertifiedKeyPem), PkiError> {
    let ca = CertificateAuthority::create(CaPurpose::Client, "front-proxy", life, now)?;
    let (key_pem, csr_pem) = signing_request()?;
    let mut params = params(client_name, None, life, now)?;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    let certificate_pem = ca.sign(&csr_pem, &params)?;
    Ok((ca.certificate_pem, CertifiedKeyPem { certificate_pem, key_pem }))
}

/// Creates a self-signed server certificate for the host `name` at the Unix time `now`, with a new key.
///
/// # Errors
/// Fails if the name is not ASCII, or the system's random number generator fails.
pub fn self_signed_server(name: &str, life: Duration, now: i64) -> Result<CertifiedKeyPem, PkiError> {
    let key = new_key()?;
    let mut params = params(name, None, life, now)?;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.subject_alt_names = vec![dns(name)?];
    let certificate_pem = super::certificate_to_pem(params.self_signed(&key).map_err(issue_error)?.der());
    Ok(CertifiedKeyPem { certificate_pem, key_pem: key.serialize_pem() })
}

impl CertificateAuthorities {
    /// Creates three new self-signed CAs at the Unix time `now`.
    ///
    /// # Errors
    /// Fails if the system's random number generator fails.
    pub fn create(cluster_id: &str, lifetimes: &CertificateLifetimes, now: i64) -> Result<Self, PkiError> {
        let make = |role| CertificateAuthority::create(role, cluster_id, lifetimes.issuer, now);
        Ok(Self { peer: make(CaPurpose::Peer)?, node: make(CaPurpose::Node)?, client: make(CaPurpose::Client)? })
    }

    /// Returns all trusted CA certificates, including the other generation during a rotation.
    pub fn bundles(&self) -> CaBundles {
        CaBundles {
            peer: self.peer.bundle_pem.clone(),
            node: self.node.bundle_pem.clone(),
            client: self.client.bundle_pem.clone(),
        }
    }

    /// Returns only the certificates of the CAs that currently sign.
    pub fn signing_certificates(&self) -> CaBundles {
        CaBundles {
            peer: self.peer.certificate_pem.clone(),
            node: self.node.certificate_pem.clone(),
            client: self.client.certificate_pem.clone(),
        }
    }

    /// Returns true during a CA rotation, when other CAs are trusted beside those that sign.
    pub fn are_rotating(&self) -> bool {
        [&self.peer, &self.node, &self.client].iter().any(|issuer| issuer.bundle_pem != issuer.certificate_pem)
    }

    /// Returns the CAs' private keys in PEM, to be encrypted on disk or sent to a joining master.
    pub fn keys_pem(&self) -> [String; 3] {
        [&self.peer, &self.node, &self.client].map(|issuer| issuer.key.serialize_pem())
    }

    /// Loads the CAs from their bundles and private keys.
    ///
    /// # Errors
    /// Fails if a key is malformed or matches no certificate of its bundle.
    pub fn from_parts(bundles: &CaBundles, keys_pem: &[String; 3]) -> Result<Self, PkiError> {
        let load = |role: CaPurpose, key: &str| CertificateAuthority::load(role, bundles.for_role(role), key);
        Ok(Self {
            peer: load(CaPurpose::Peer, &keys_pem[0])?,
            node: load(CaPurpose::Node, &keys_pem[1])?,
            client: load(CaPurpose::Client, &keys_pem[2])?,
        })
    }

    /// Signs a Raft member's certificate request with the peer CA.
    ///
    /// # Errors
    /// When the request is malformed.
    pub fn issue_peer(&self, csr_pem: &str, name: &PeerSubject, life: Duration, now: i64) -> Result<String, PkiError> {
        let mut params = params(&format!("hactl:member:{}", name.member), Some("hactl:members"), life, now)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.subject_alt_names = vec![
            dns(&PeerSubject::dns(&name.cluster_id, name.member))?,
            dns(&PeerSubject::any_dns(&name.cluster_id))?,
            uri(&name.uri())?,
        ];
        self.peer.sign(csr_pem, &params)
    }

    /// Signs a kubelet's request: user `system:node:<name>` of group `system:nodes`, with the Node's uid.
    ///
    /// # Errors
    /// When the request is malformed.
    pub fn issue_node(&self, csr_pem: &str, name: &NodeSubject, life: Duration, now: i64) -> Result<String, PkiError> {
        let mut params = params(&format!("system:node:{}", name.name), Some("system:nodes"), life, now)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.subject_alt_names = vec![uri(&name.uri())?];
        self.node.sign(csr_pem, &params)
    }

    /// Signs the certificate of a kubelet's port with the node CA, which no kubeconfig trusts for a server. It is valid
    /// for `addresses`, which the caller must have approved, and for no DNS name, because a node chooses its own name.
    ///
    /// # Errors
    /// When the request is malformed.
    pub fn issue_kubelet_serving(
        &self,
        csr_pem: &str,
        node: &str,
        addresses: &[IpAddr],
        now: i64,
    ) -> Result<String, PkiError> {
        // Some clients match the common name against the host, and no host name has a colon.
        let mut params = params(&format!("hactl:kubelet:{node}"), None, KUBELET_SERVING_TTL, now)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.subject_alt_names = addresses.iter().copied().map(SanType::IpAddress).collect();
        self.node.sign(csr_pem, &params)
    }

    /// Signs a user's certificate request with the client CA, for at most one group.
    ///
    /// # Errors
    /// When the request is malformed.
    pub fn issue_user(
        &self,
        csr_pem: &str,
        user: &str,
        group: Option<&str>,
        life: Duration,
        now: i64,
    ) -> Result<String, PkiError> {
        let mut params = params(user, group, life, now)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.client.sign(csr_pem, &params)
    }

    /// Signs a client certificate for the subject that the request itself names. The caller must have approved that
    /// subject. The certificate expires no later than the CA.
    ///
    /// # Errors
    /// When the request is malformed.
    pub fn issue_requested(
        &self,
        csr_pem: &str,
        uses: CertificateKeyUsages,
        life: Duration,
        now: i64,
    ) -> Result<String, PkiError> {
        let life_s = i64::try_from(life.as_secs()).unwrap_or(i64::MAX);
        let terms = CertificateSigningParams {
            serial: serial()?,
            not_before: now - life_s.min(inspect::BACK_DATED_S),
            not_after: now.saturating_add(life_s),
            uses,
        };
        request::sign(csr_pem, &terms, &self.client.certificate_pem, &self.client.key)
    }

    /// Signs an API server's request.
    ///
    /// # Errors
    /// Fails if the request is malformed or a host is not a valid name.
    pub fn issue_api(
        &self,
        csr_pem: &str,
        name: &ApiServerSubject,
        life: Duration,
        now: i64,
    ) -> Result<String, PkiError> {
        let mut params = params(&format!("hactl:api:{}", name.member), None, life, now)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.subject_alt_names =
            CertificateParams::new(name.subject_alt_names()).map_err(issue_error)?.subject_alt_names;
        self.client.sign(csr_pem, &params)
    }
}

impl CertificateAuthority {
    fn create(role: CaPurpose, cluster_id: &str, life: Duration, now: i64) -> Result<Self, PkiError> {
        let key = new_key()?;
        // Each generation has a distinct name, so that a client of another generation reports an unknown CA and not a
        // bad signature.
        let mut params = params(&format!("hactl {} {cluster_id} {now}", role.name()), None, life, now)?;
        // Clients check this date, and a CA that was created while the clock was ahead cannot be replaced unnoticed.
        params.not_before = date_time_ymd(1970, 1, 1);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.use_authority_key_identifier_extension = false;
        let certificate = super::certificate_to_pem(params.self_signed(&key).map_err(issue_error)?.der());
        Ok(Self { role, bundle_pem: certificate.clone(), certificate_pem: certificate, key })
    }

    fn load(role: CaPurpose, bundle_pem: &str, key_pem: &str) -> Result<Self, PkiError> {
        let what = format!("the {} issuer", role.name());
        let key =
            KeyPair::from_pem(key_pem).map_err(|cause| PkiError::malformed(format!("the key of {what}"), cause))?;
        let certificates = inspect::certificates(bundle_pem, &what)?;
        let mut own = None;
        let mut others = String::new();
        for certificate in &certificates {
            let is_own = own.is_none() && inspect::public_key(certificate, &what)? == key.public_key_raw();
            let pem = super::certificate_to_pem(certificate);
            if is_own { own = Some(pem) } else { others.push_str(&pem) }
        }
        let own_pem = own.ok_or_else(|| PkiError::malformed(what, "its key belongs to another certificate"))?;
        Ok(Self { role, bundle_pem: format!("{own_pem}{others}"), certificate_pem: own_pem, key })
    }

    fn sign(&self, csr_pem: &str, params: &CertificateParams) -> Result<String, PkiError> {
        let request = CertificateSigningRequestParams::from_pem(csr_pem)
            .map_err(|cause| PkiError::malformed("the certificate signing request", cause))?;
        let issuer = rcgen::Issuer::from_ca_cert_pem(&self.certificate_pem, &self.key)
            .map_err(|cause| PkiError::malformed(format!("the {} issuer", self.role.name()), cause))?;
        Ok(params.signed_by(&request.public_key, &issuer).map_err(issue_error)?.pem())
    }
}

fn new_key() -> Result<KeyPair, PkiError> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(issue_error)
}

fn serial() -> Result<[u8; 16], PkiError> {
    let mut serial = [0u8; 16];
    SystemRandom::new().fill(&mut serial).map_err(|_| PkiError::Issue("the random number generator failed".into()))?;
    serial[0] &= 0x7f;
    Ok(serial)
}

fn params(name: &str, organization: Option<&str>, life: Duration, now: i64) -> Result<CertificateParams, PkiError> {
    let epoch = date_time_ymd(1970, 1, 1);
    let now = epoch + Duration::from_secs(u64::try_from(now).unwrap_or(0));
    let mut params = CertificateParams::default();
    // A machine without a hardware clock starts at the epoch, and rustls cannot parse an earlier date.
    params.not_before = epoch.max(now - life.min(Duration::from_secs(inspect::BACK_DATED_S.unsigned_abs())));
    params.not_after = now + life;
    params.serial_number = Some(SerialNumber::from_slice(&serial()?));
    params.distinguished_name = DistinguishedName::new();
    if let Some(organization) = organization {
        params.distinguished_name.push(DnType::OrganizationName, organization);
    }
    params.distinguished_name.push(DnType::CommonName, name);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

fn dns(name: &str) -> Result<SanType, PkiError> {
    Ok(SanType::DnsName(name.try_into().map_err(issue_error)?))
}

fn uri(name: &str) -> Result<SanType, PkiError> {
    Ok(SanType::URI(name.try_into().map_err(issue_error)?))
}

fn issue_error(cause: impl std::fmt::Display) -> PkiError {
    PkiError::Issue(cause.to_string())
}
