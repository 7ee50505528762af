//! Tests of certificates, TLS on both ports, join tokens and joining, over loopback connections.

use std::sync::Arc;
use std::time::Duration;

use tokio_rustls::TlsAcceptor;
use tonic::{Request, Response, Status};

use crate::channel::GrpcChannelConfig;
use crate::identity::AuthenticatedCertIdentity;
use crate::pb;
use crate::pki::{
    ApiServerSubject, CaBundles, CertificateAuthorities, CertificateLifetimes, CertifiedKeyPem, NodeSubject,
    PeerSubject, PkiDir, inspect, request, signing_request,
};
use crate::tls;
use crate::token::JoinToken;
use crate::transport::{ByteStreamTransport, TcpTransport, TransportListener, connect_tls};

const CLUSTER: &str = "0b1c";
const LIFE: Duration = Duration::from_secs(3600);
const GRACE: Duration = Duration::from_secs(600);

struct TestPki {
    issuers: CertificateAuthorities,
    bundles: CaBundles,
    now: i64,
}

impl TestPki {
    fn new() -> Self {
        let now = crate::pki::unix_now();
        let issuers = CertificateAuthorities::create(CLUSTER, &CertificateLifetimes::default(), now).expect("issuers");
        Self { bundles: issuers.bundles(), issuers, now }
    }

    fn issue_credential(
        &self,
        sign: impl FnOnce(&CertificateAuthorities, &str) -> Result<String, crate::pki::PkiError>,
    ) -> CertifiedKeyPem {
        let (key_pem, csr_pem) = signing_request().expect("request");
        CertifiedKeyPem { certificate_pem: sign(&self.issuers, &csr_pem).expect("certificate"), key_pem }
    }

    fn peer(&self, member: u64) -> CertifiedKeyPem {
        let name = PeerSubject { cluster_id: CLUSTER.into(), epoch: 1, member };
        self.issue_credential(|issuers, csr| issuers.issue_peer(csr, &name, LIFE, self.now))
    }

    fn node(&self) -> CertifiedKeyPem {
        let name = NodeSubject { cluster_id: CLUSTER.into(), name: "node-1".into(), uid: "u-1".into() };
        self.issue_credential(|issuers, csr| issuers.issue_node(csr, &name, LIFE, self.now))
    }

    fn user(&self) -> CertifiedKeyPem {
        self.issue_credential(|issuers, csr| issuers.issue_user(csr, "admin", Some("system:masters"), LIFE, self.now))
    }

    fn api(&self) -> CertifiedKeyPem {
        let name =
            ApiServerSubject { member: 1, hosts: vec!["10.1.2.3".into()], shared_ips: vec![[10, 96, 0, 1].into()] };
        self.issue_credential(|issuers, csr| issuers.issue_api(csr, &name, LIFE, self.now))
    }
}

fn node_identity() -> AuthenticatedCertIdentity {
    AuthenticatedCertIdentity::Node { cluster_id: CLUSTER.into(), name: "node-1".into(), uid: "u-1".into() }
}

fn admin_identity() -> AuthenticatedCertIdentity {
    AuthenticatedCertIdentity::User { name: "admin".into(), groups: vec!["system:masters".into()] }
}

#[test]
fn the_signing_ca_determines_the_identity() {
    let pki = TestPki::new();
    let cases = [
        (pki.peer(7), Some(AuthenticatedCertIdentity::Peer { cluster_id: CLUSTER.into(), epoch: 1, member: 7 })),
        (pki.node(), Some(node_identity())),
        (pki.user(), Some(admin_identity())),
    ];
    for (credential, want) in cases {
        assert_eq!(inspect::identity_of_pem(&credential.certificate_pem, &pki.bundles).expect("parses"), want);
        let strangers = TestPki::new().bundles;
        assert_eq!(inspect::identity_of_pem(&credential.certificate_pem, &strangers).expect("parses"), None);
    }
}

/// A certificate signing request for a P-384 key, signed with SHA-256, as `openssl req -new` creates it.
const REQUEST: &str = "-----BEGIN CERTIFICATE REQUEST-----\n\
    MIIBJDCBqgIBADArMQwwCgYDVQQKDANkZXYxDDAKBgNVBAoMA29wczENMAsGA1UE\n\
    AwwEamFuZTB2MBAGByqGSM49AgEGBSuBBAAiA2IABCJYw3XTvFvEpeLO3nAPLI1H\n\
    M0QeH022PPaBi3waOOy7gxF6C8TfvFOYqcTJ2pPC0+utJgr+kx6T8YTvz2DaAspL\n\
    6/nKrJcEEYpDyaQ/vibYgcIelSbX8iH0NNLKY6SOZKAAMAoGCCqGSM49BAMCA2kA\n\
    MGYCMQDUIDC11CIFpkOV4gLrdLl4goy9wSK5BNBbIv3I/SxCd5y6OmjEHLhM4vNQ\n\
    tY22fDYCMQCV4X1gToN2t1xn/BhZxMAoSJzF7nh2iOhdP27pdX/nuTFTM0ITZgsA\n\
    NTnxdBx0D/Y=\n\
    -----END CERTIFICATE REQUEST-----\n";

#[test]
fn an_external_csr_is_signed_with_its_own_subject_and_key() {
    let pki = TestPki::new();
    let groups = vec!["dev".to_owned(), "ops".to_owned()];
    let subject = request::subject(REQUEST).expect("parses");
    assert_eq!((subject.name.as_str(), &subject.organizations), ("jane", &groups));
    let month = Duration::from_secs(30 * 24 * 3600);
    for (digital_signature, key_encipherment) in [(false, false), (true, false), (false, true), (true, true)] {
        let uses = request::CertificateKeyUsages { digital_signature, key_encipherment };
        let pem = pki.issuers.issue_requested(REQUEST, uses, month, pki.now).expect("signed");
        let identity = inspect::identity_of_pem(&pem, &pki.bundles).expect("parses");
        assert_eq!(identity, Some(AuthenticatedCertIdentity::User { name: "jane".into(), groups: groups.clone() }));
        let expiry = crate::pki::expiry(&pem, "user").expect("parses");
        assert_eq!((expiry.not_before, expiry.not_after), (pki.now - 3600, pki.now + 30 * 24 * 3600));
        let der = &inspect::certificates(&pem, "user").expect("parses")[0];
        let (_, certificate) = x509_parser::parse_x509_certificate(der).expect("parses");
        assert!(!certificate.is_ca() && certificate.public_key().parsed().is_ok_and(|key| key.key_size() == 384));
        let usages = certificate.key_usage().expect("parses").map(|uses| uses.value);
        let usages = usages.map_or((false, false), |uses| (uses.digital_signature(), uses.key_encipherment()));
        assert_eq!(usages, (digital_signature, key_encipherment));
        let extended = certificate.extended_key_usage().expect("parses").expect("there");
        assert!(extended.value.client_auth && !extended.value.server_auth);
    }
    let for_ever =
        pki.issuers.issue_requested(REQUEST, request::CertificateKeyUsages::default(), month * 10_000, pki.now);
    let own = for_ever.expect("signed");
    let issuer = pki.issuers.signing_certificates().client;
    let end = |pem: &str| crate::pki::expiry(pem, "a certificate").expect("parses").not_after;
    assert_eq!(end(&own), end(&issuer), "no longer than its issuer");
    // Change the subject but keep the signature.
    let forged = REQUEST.replace("ANkZXYx", "ANkZXcx");
    assert_ne!(forged, REQUEST);
    assert!(request::subject(&forged).is_err());
}

#[test]
fn a_certificate_is_back_dated_and_renewed_at_two_thirds() {
    let pki = TestPki::new();
    let expiry = crate::pki::expiry(&pki.node().certificate_pem, "node").expect("parses");
    assert_eq!(expiry.not_before, pki.now - 3600);
    assert_eq!(expiry.not_after, pki.now + 3600);
    assert_eq!((expiry.issued(), expiry.renew_at()), (pki.now, pki.now + 2400));
    assert!(!expiry.is_expired(pki.now) && expiry.is_expired(pki.now + 3600));
    assert!(!expiry.is_renewal_overdue(pki.now + 2700) && expiry.is_renewal_overdue(pki.now + 2701));
    for life in [10, 60, 90 * 24 * 3600] {
        let name = NodeSubject { cluster_id: CLUSTER.into(), name: "node-1".into(), uid: "u-1".into() };
        let life_ = Duration::from_secs(life);
        let made = pki.issue_credential(|issuers, csr| issuers.issue_node(csr, &name, life_, pki.now));
        let expiry = crate::pki::expiry(&made.certificate_pem, "node").expect("parses");
        let third = i64::try_from(life).expect("fits") / 3;
        assert_eq!((expiry.issued(), (expiry.renew_at() - pki.now) / third), (pki.now, 2), "{life}");
    }
}

#[test]
fn a_crash_while_a_credential_is_replaced_leaves_a_matching_pair() {
    let pki = TestPki::new();
    let temporary = tempfile::tempdir().expect("tempdir");
    let dir = PkiDir::new(temporary.path());
    let [old, new, next] = [pki.peer(1), pki.peer(1), pki.peer(1)];
    let key_file = dir.path().join("peer.key");

    for (crash, in_use) in [("before the certificate is written", &old), ("after it", &new)] {
        dir.write_credential("peer", in_use).expect("writes");
        std::fs::write(&key_file, format!("{}{}", new.key_pem, old.key_pem)).expect("writes");
        assert_eq!(&dir.credential("peer").expect("reads"), in_use, "{crash}");

        dir.write_credential("peer", &next).expect("writes");
        assert_eq!(dir.credential("peer").expect("reads"), next, "{crash}");
        assert!(std::fs::read_to_string(&key_file).expect("reads") == next.key_pem, "{crash}: one key is left");
    }
}

#[test]
fn the_pki_directory_round_trips_credentials_and_encrypts_ca_keys() {
    let pki = TestPki::new();
    let temporary = tempfile::tempdir().expect("tempdir");
    let dir = PkiDir::new(temporary.path());
    dir.write_authorities(&pki.issuers).expect("writes");
    let peer = pki.peer(1);
    dir.write_credential("peer", &peer).expect("writes");
    assert_eq!(dir.bundles().expect("reads"), pki.bundles);
    assert_eq!(dir.credential("peer").expect("reads"), peer);
    let again = dir.authorities().expect("opens");
    assert_eq!(again.keys_pem(), pki.issuers.keys_pem());
    use std::os::unix::fs::PermissionsExt;
    for entry in std::fs::read_dir(dir.path()).expect("lists") {
        let entry = entry.expect("entry");
        assert_eq!(entry.metadata().expect("stat").permissions().mode() & 0o777, 0o600, "{:?}", entry.path());
    }
    let sealed = std::fs::read(dir.path().join("issuers.sealed")).expect("reads");
    assert!(!sealed.windows(7).any(|window| window == b"PRIVATE"));
    std::fs::write(dir.path().join("seal.key"), "00".repeat(32)).expect("writes");
    let error = dir.authorities().expect_err("another key").to_string();
    assert!(error.contains("issuers.sealed"), "{error}");
}

#[test]
fn a_damaged_checkpoint_key_is_replaced_once() {
    use crate::pki::encryption::FileEncryptionKey;

    let dir = tempfile::tempdir().expect("dir");
    let path = dir.path().join("key");
    for damaged in [&[][..], &[0; 64], &[0xff; 64]] {
        std::fs::write(&path, damaged).expect("writes");
        let key = FileEncryptionKey::load_or_create(&path).expect("replaced");
        assert_eq!(FileEncryptionKey::load_or_create(&path).expect("loaded").to_hex(), key.to_hex());
    }
}

#[test]
fn tokens_parse_and_show_no_secret() {
    let pin = TestPki::new().bundles.pin().expect("pin");
    let token = JoinToken::generate(&pin).expect("token");
    assert_eq!(JoinToken::parse(&format!(" {token}\n")).expect("parses"), token);
    assert!(!format!("{token:?}").contains(&token.secret));
    for bad in ["", "hactl-", "hactl-a.b", "abcdef.0123456789abcdef", &token.to_string()[1..], &format!("{token}0")] {
        assert!(JoinToken::parse(bad).is_err(), "{bad}");
    }
    let other = JoinToken { id: "00000000".into(), ..token.clone() };
    assert_ne!(other.hashed(), token.hashed());
}

/// Performs one TLS handshake. Returns the client's identity as the server sees it, or the error of either side.
async fn handshake(
    server: Arc<rustls::ServerConfig>,
    client: Arc<rustls::ClientConfig>,
    name: &str,
    bundles: &CaBundles,
) -> Result<AuthenticatedCertIdentity, String> {
    let identifier = tls::CertificateAuthenticator::new(bundles).expect("identifier");
    let listener = TcpTransport.listen("127.0.0.1:0").await.expect("listens");
    let address = listener.local_address().expect("address").to_string();
    let serve = async {
        let (stream, _) = listener.accept(None).await.map_err(|e| e.to_string())?;
        let stream = TlsAcceptor::from(server).accept(stream).await.map_err(|e| e.to_string())?;
        identifier
            .identify(stream.get_ref().1.peer_certificates(), crate::pki::unix_now())
            .ok_or_else(|| "names nobody".to_owned())
    };
    let transport: Arc<dyn ByteStreamTransport> = Arc::new(TcpTransport);
    let dial = connect_tls(&transport, &address, name, client, Duration::from_secs(20));
    let (served, dialled) = tokio::join!(serve, dial);
    dialled.map_err(|e| e.to_string())?;
    served
}

#[tokio::test]
async fn the_peer_port_accepts_only_peer_certificates() {
    let pki = TestPki::new();
    let certificate = |credential: CertifiedKeyPem| tls::ReloadableCertificate::new(&credential, "test").expect("pair");
    let server = tls::peer_server(&certificate(pki.peer(1)), &pki.bundles).expect("server");
    let name = PeerSubject::dns(CLUSTER, 1);
    let member = tls::peer_client(&certificate(pki.peer(2)), &pki.bundles).expect("client");
    let got = handshake(server.clone(), member.clone(), &name, &pki.bundles).await;
    assert_eq!(got, Ok(AuthenticatedCertIdentity::Peer { cluster_id: CLUSTER.into(), epoch: 1, member: 2 }));
    for (what, credential) in [("node", pki.node()), ("user", pki.user()), ("stranger", TestPki::new().peer(2))] {
        let client = tls::peer_client(&certificate(credential), &pki.bundles).expect("client");
        let got = handshake(server.clone(), client, &name, &pki.bundles).await;
        assert!(got.is_err(), "{what}: {got:?}");
    }
    let got = handshake(server, member, &PeerSubject::dns(CLUSTER, 3), &pki.bundles).await;
    assert!(got.is_err(), "another member answered: {got:?}");
}

#[tokio::test]
async fn the_api_port_accepts_nodes_users_and_anonymous_clients() {
    let pki = TestPki::new();
    let certificate = |credential: CertifiedKeyPem| tls::ReloadableCertificate::new(&credential, "test").expect("pair");
    let server = tls::api_server(&certificate(pki.api()), &pki.bundles, GRACE).expect("server");
    let cases = [
        (None, Some(AuthenticatedCertIdentity::Anonymous)),
        (Some(pki.node()), Some(node_identity())),
        (Some(pki.user()), Some(admin_identity())),
        (Some(pki.peer(2)), None),
        (Some(TestPki::new().user()), None),
    ];
    for (credential, want) in cases {
        let own = credential.map(certificate);
        let client = tls::api_client(&pki.bundles.client, own.as_ref()).expect("client");
        let got = handshake(server.clone(), client, tls::API_NAME, &pki.bundles).await;
        assert_eq!(got.clone().ok(), want, "{got:?}");
    }
    let client = tls::api_client(&pki.bundles.client, None).expect("client");
    for name in ["localhost", "10.1.2.3", "10.96.0.1", "kubernetes.default.svc.cluster.local"] {
        let got = handshake(server.clone(), client.clone(), name, &pki.bundles).await;
        assert_eq!(got, Ok(AuthenticatedCertIdentity::Anonymous), "{name}");
    }
    let got = handshake(server, client, "example.org", &pki.bundles).await;
    assert!(got.is_err());
}

/// A fake cluster service that returns the given CA certificates and wire version, and fails every other call.
struct FakeClusterService(CaBundles, u32);

#[tonic::async_trait]
impl pb::cluster_server::Cluster for FakeClusterService {
    type RotateStream = tokio_stream::Pending<Result<pb::Progress, Status>>;
    type ImportImagesStream = tokio_stream::Pending<Result<pb::ImportedImages, Status>>;
    type PlanUndoStream = tokio_stream::Pending<Result<pb::UndoPart, Status>>;

    async fn plan_undo(
        &self,
        _: Request<tonic::Streaming<pb::UndoRequest>>,
    ) -> Result<Response<Self::PlanUndoStream>, Status> {
        Err(Status::internal(""))
    }

    async fn deleted_volumes(
        &self,
        _: Request<pb::DeletedVolumesRequest>,
    ) -> Result<Response<pb::DeletedVolumesResponse>, Status> {
        Err(Status::internal(""))
    }

    async fn import_images(
        &self,
        _: Request<tonic::Streaming<pb::ImageArchiveChunk>>,
    ) -> Result<Response<Self::ImportImagesStream>, Status> {
        Err(Status::internal(""))
    }

    async fn rotate(&self, _: Request<pb::RotateRequest>) -> Result<Response<Self::RotateStream>, Status> {
        Err(Status::internal(""))
    }

    async fn renew_certificates(
        &self,
        _: Request<pb::RenewCertificatesRequest>,
    ) -> Result<Response<pb::RenewCertificatesResponse>, Status> {
        Err(Status::internal(""))
    }

    async fn issuers(&self, _: Request<pb::IssuersRequest>) -> Result<Response<pb::IssuersResponse>, Status> {
        let CaBundles { peer, node, client } = self.0.clone();
        Ok(Response::new(pb::IssuersResponse {
            founder: String::new(),
            unix_ms: 0,
            peer_issuer_pem: peer,
            node_issuer_pem: node,
            client_issuer_pem: client,
            token_known: false,
            wire_version: self.1,
            wire_needs: self.1,
        }))
    }
    async fn join(&self, _: Request<pb::JoinRequest>) -> Result<Response<pb::JoinResponse>, Status> {
        Err(Status::internal("the secret must not arrive"))
    }
    async fn check_peer_port(
        &self,
        _: Request<pb::JoinRequest>,
    ) -> Result<Response<pb::CheckPeerPortResponse>, Status> {
        Err(Status::internal("the secret must not arrive"))
    }
    async fn give_up(&self, _: Request<pb::GiveUpRequest>) -> Result<Response<pb::GiveUpResponse>, Status> {
        Err(Status::internal(""))
    }
    async fn rebalance(&self, _: Request<pb::RebalanceRequest>) -> Result<Response<pb::RebalanceResponse>, Status> {
        Err(Status::internal(""))
    }
    async fn settings(&self, _: Request<pb::SettingsRequest>) -> Result<Response<pb::SettingsResponse>, Status> {
        Err(Status::internal(""))
    }
    async fn leave(&self, _: Request<pb::LeaveRequest>) -> Result<Response<pb::LeaveResponse>, Status> {
        Err(Status::internal(""))
    }
    async fn status(
        &self,
        _: Request<pb::ClusterStatusRequest>,
    ) -> Result<Response<pb::ClusterStatusResponse>, Status> {
        Err(Status::internal(""))
    }
    async fn create_token(
        &self,
        _: Request<pb::CreateTokenRequest>,
    ) -> Result<Response<pb::CreateTokenResponse>, Status> {
        Err(Status::internal(""))
    }
    async fn list_tokens(&self, _: Request<pb::ListTokensRequest>) -> Result<Response<pb::ListTokensResponse>, Status> {
        Err(Status::internal(""))
    }
    async fn revoke_token(
        &self,
        _: Request<pb::RevokeTokenRequest>,
    ) -> Result<Response<pb::RevokeTokenResponse>, Status> {
        Err(Status::internal(""))
    }
    async fn transfer_leader(
        &self,
        _: Request<pb::TransferLeaderRequest>,
    ) -> Result<Response<pb::TransferLeaderResponse>, Status> {
        Err(Status::internal(""))
    }
    type SaveSnapshotStream = tokio_stream::Empty<Result<pb::SnapshotPart, Status>>;
    async fn save_snapshot(
        &self,
        _: Request<pb::SaveSnapshotRequest>,
    ) -> Result<Response<Self::SaveSnapshotStream>, Status> {
        Err(Status::internal(""))
    }
    type CollectDiagnosticsStream = tokio_stream::Empty<Result<pb::FileChunk, Status>>;
    async fn collect_diagnostics(
        &self,
        _: Request<pb::MachineDiagnosticsRequest>,
    ) -> Result<Response<Self::CollectDiagnosticsStream>, Status> {
        Err(Status::internal(""))
    }
    async fn set_recovery_key(
        &self,
        _: Request<pb::SetRecoveryKeyRequest>,
    ) -> Result<Response<pb::SetRecoveryKeyResponse>, Status> {
        Err(Status::internal(""))
    }
}

/// Serves the CA certificates `shown` with the API certificate of `pki`, and returns the address.
async fn serve_issuers(pki: &TestPki, shown: CaBundles, wire_version: u32) -> String {
    let certificate = tls::ReloadableCertificate::new(&pki.api(), "api").expect("pair");
    let acceptor = TlsAcceptor::from(tls::api_server(&certificate, &pki.bundles, GRACE).expect("server"));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("listens");
    let address = listener.local_address().expect("address").to_string();
    let incoming = futures::stream::unfold((listener, acceptor), |(listener, acceptor)| async move {
        let (stream, _) = listener.accept().await.ok()?;
        Some((acceptor.accept(stream).await, (listener, acceptor)))
    });
    let service = pb::cluster_server::ClusterServer::new(FakeClusterService(shown, wire_version));
    tokio::spawn(tonic::transport::Server::builder().add_service(service).serve_with_incoming(incoming));
    address
}

#[tokio::test]
async fn joining_rejects_a_cluster_that_the_token_does_not_pin() {
    let pki = TestPki::new();
    let stranger = TestPki::new();
    let token = JoinToken::generate(&pki.bundles.pin().expect("pin")).expect("token");

    let address = serve_issuers(&pki, pki.bundles.clone(), crate::version::WIRE).await;
    let (_, bundles) = crate::join::connect(&address, &token).await.expect("the right cluster");
    assert_eq!(bundles, pki.bundles);

    let address = serve_issuers(&stranger, stranger.bundles.clone(), crate::version::WIRE).await;
    let error = crate::join::connect(&address, &token).await.expect_err("another cluster");
    assert!(matches!(error, crate::join::JoinConnectError::WrongCluster { .. }), "{error}");
    assert!(error.to_string().contains("rotate-credentials"), "{error}");

    // This server returns the right CA certificates, but its own certificate is not signed by them.
    let address = serve_issuers(&stranger, pki.bundles.clone(), crate::version::WIRE).await;
    assert!(crate::join::connect(&address, &token).await.is_err());
}

#[tokio::test]
async fn joining_rejects_a_cluster_of_an_unsupported_build() {
    let pki = TestPki::new();
    let token = JoinToken::generate(&pki.bundles.pin().expect("pin")).expect("token");
    for wire_version in [0, crate::version::WIRE + 1] {
        let address = serve_issuers(&pki, pki.bundles.clone(), wire_version).await;
        let error = crate::join::connect(&address, &token).await.expect_err("incompatible");
        assert!(matches!(error, crate::join::JoinConnectError::Incompatible(_)), "{error}");
    }
}

/// Returns an address that leads to `to` after a delay, as a distant or slow master does.
async fn delayed(to: String, delay: Duration) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("listens");
    let address = listener.local_addr().expect("address").to_string();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let to = to.clone();
            tokio::spawn(async move {
                tokio::time::sleep(delay).await;
                let mut server = tokio::net::TcpStream::connect(to).await?;
                tokio::io::copy_bidirectional(&mut client, &mut server).await
            });
        }
    });
    address
}

#[tokio::test]
async fn a_client_waits_for_a_slow_master_but_not_for_a_silent_one() {
    let pki = TestPki::new();
    let near = serve_issuers(&pki, pki.bundles.clone(), crate::version::WIRE).await;
    let slow = delayed(near.clone(), Duration::from_millis(900)).await;
    let silent = delayed(near.clone(), Duration::from_secs(600)).await;
    let tls = tls::api_client(&pki.bundles.client, None).expect("client");
    let masters = |addresses: &[&String]| {
        crate::client::FailoverClient::new(addresses.iter().map(ToString::to_string).collect(), tls.clone())
    };

    let start = std::time::Instant::now();
    assert_eq!(masters(&[&silent, &slow]).connect().await.expect("the slow one answers").0, slow);
    assert!(start.elapsed() < crate::transport::CONNECT_TIMEOUT, "{:?}", start.elapsed());

    let both = masters(&[&near, &slow]);
    both.fail_over();
    assert_eq!(both.connect().await.expect("one answers").0, slow, "the near one answered badly");
}

#[tokio::test]
async fn a_random_failover_reaches_every_master_but_the_failed_one() {
    let pki = TestPki::new();
    let mut addresses = Vec::new();
    for _ in 0..3 {
        addresses.push(serve_issuers(&pki, pki.bundles.clone(), crate::version::WIRE).await);
    }
    let tls = tls::api_client(&pki.bundles.client, None).expect("client");
    let mut reached = std::collections::BTreeSet::new();
    for _ in 0..32 {
        let masters = crate::client::FailoverClient::new(addresses.clone(), tls.clone());
        masters.randomize_next_failover();
        masters.fail_over();
        reached.insert(masters.connect().await.expect("a master responds").0);
    }
    assert_eq!(reached, addresses.into_iter().skip(1).collect());
}

#[tokio::test]
async fn a_client_fails_over_to_a_reachable_master() {
    let pki = TestPki::new();
    let good = serve_issuers(&pki, pki.bundles.clone(), crate::version::WIRE).await;
    let free = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("listens");
    let closed = free.local_addr().expect("address").to_string();
    drop(free);
    let tls = tls::api_client(&pki.bundles.client, None).expect("client");
    let masters = crate::client::FailoverClient::new(vec![closed.clone(), good.clone()], tls);
    for _ in 0..2 {
        let (address, _) = masters.connect().await.expect("one answers");
        assert_eq!(address, good);
    }
    masters.set_addresses(vec![closed.clone()]);
    let error = masters.connect().await.expect_err("none answers").to_string();
    assert!(error.contains(&closed), "{error}");
}

fn channel_config(pki: &TestPki, address: String) -> GrpcChannelConfig {
    GrpcChannelConfig {
        transport: Arc::new(TcpTransport),
        tls: tls::api_client(&pki.bundles.client, None).expect("a configuration").into(),
        address,
        name: tls::API_NAME.to_owned(),
        connect_timeout: Duration::from_secs(5),
        ping_interval: crate::channel::PING_INTERVAL,
        keep_alive: Duration::from_secs(5),
        bulk: false,
        cancel: Default::default(),
    }
}

#[tokio::test]
async fn an_idle_connection_that_died_in_a_partition_is_not_used_after_it() {
    let pki = TestPki::new();
    let server = serve_issuers(&pki, pki.bundles.clone(), crate::version::WIRE).await;
    let relay = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("listens");
    let config = channel_config(&pki, relay.local_addr().expect("address").to_string());
    let client = pb::cluster_client::ClusterClient::new(config.connect_lazy());

    // Relays a new connection until one call has completed. Afterwards the connection is open, but silent.
    let call = async || {
        let mut client = client.clone();
        let response = tokio::spawn(async move { client.issuers(pb::IssuersRequest::default()).await });
        let (mut near, _) = relay.accept().await.expect("the client connects");
        let mut far = tokio::net::TcpStream::connect(&server).await.expect("connects");
        tokio::select! {
            response = response => response.expect("no panic").expect("a response"),
            ended = tokio::io::copy_bidirectional(&mut near, &mut far) => panic!("the connection ended: {ended:?}"),
        };
        near
    };

    let mut silent = call().await;
    let limit = 3 * (config.ping_interval + config.keep_alive);
    let closed = tokio::time::timeout(limit, tokio::io::copy(&mut silent, &mut tokio::io::sink())).await;
    assert!(closed.is_ok(), "the client keeps the dead connection");
    tokio::time::timeout(limit, call()).await.expect("the next call uses a new connection");
}

#[tokio::test]
async fn a_failure_to_connect_is_distinguishable_from_a_broken_connection() {
    let pki = TestPki::new();
    let closed = TcpTransport.listen("127.0.0.1:0").await.expect("a port").local_address().expect("bound");
    let target = channel_config(&pki, closed.to_string());
    let mut client = pb::cluster_client::ClusterClient::new(target.connect_lazy());
    let refused = client.issuers(pb::IssuersRequest::default()).await.expect_err("nobody listens");
    assert!(crate::channel::NeverConnectedError::is_cause_of(&refused), "{refused:?}");
    assert!(!crate::channel::NeverConnectedError::is_cause_of(&Status::unavailable("broken later")));
}

#[tokio::test]
async fn only_nodes_may_connect_with_a_recently_expired_or_future_certificate() {
    let pki = TestPki::new();
    let certificate = |credential: CertifiedKeyPem| tls::ReloadableCertificate::new(&credential, "test").expect("pair");
    let server = tls::api_server(&certificate(pki.api()), &pki.bundles, GRACE).expect("server");
    let node = NodeSubject { cluster_id: CLUSTER.into(), name: "node-1".into(), uid: "u-1".into() };
    let minute = Duration::from_secs(60);
    // Each certificate is valid for a minute. The argument is the number of seconds since it expired.
    let ended = |ago: i64| pki.now - 60 - ago;
    let node_of = |ago| pki.issue_credential(|issuers, csr| issuers.issue_node(csr, &node, minute, ended(ago)));
    let late =
        AuthenticatedCertIdentity::ExpiredNode { cluster_id: CLUSTER.into(), name: "node-1".into(), uid: "u-1".into() };
    let user_of = |ago| {
        pki.issue_credential(|issuers, csr| {
            issuers.issue_user(csr, "admin", Some("system:masters"), minute, ended(ago))
        })
    };
    let strangers = TestPki::new();
    let stranger = strangers.issue_credential(|issuers, csr| issuers.issue_node(csr, &node, minute, ended(10)));
    for (what, credential, want) in [
        ("a node of a moment ago", node_of(10), Some(late.clone())),
        ("a node of long ago", node_of(700), None),
        ("a node of a master whose clock was ahead", node_of(-7200), Some(late)),
        ("a user", user_of(10), None),
        ("a user of later", user_of(-7200), None),
        ("a node of another cluster", stranger, None),
    ] {
        let own = certificate(credential);
        let client = tls::api_client(&pki.bundles.client, Some(&own)).expect("client");
        let got = handshake(server.clone(), client, tls::API_NAME, &pki.bundles).await;
        assert_eq!(got.clone().ok(), want, "{what}: {got:?}");
    }
}

#[test]
fn old_and_new_cas_overlap_during_rotation() {
    use crate::pki::files::CaGeneration;
    let pki = TestPki::new();
    let lifetimes = CertificateLifetimes::default();
    let old = pki.issuers.keys_pem();
    let new = CertificateAuthorities::create(CLUSTER, &lifetimes, pki.now).expect("issuers");
    let both = pki.bundles.union(&new.bundles()).expect("merged");
    assert_eq!(both, both.union(&pki.bundles).expect("merged"), "each once");
    let turned = new.bundles().union(&pki.bundles).expect("merged");
    assert_eq!(both.pin().expect("pin"), turned.pin().expect("pin"), "whichever comes first");
    assert_ne!(both.pin().expect("pin"), pki.bundles.pin().expect("pin"));

    let temporary = tempfile::tempdir().expect("tempdir");
    let dir = PkiDir::new(temporary.path());
    dir.write_authorities(&pki.issuers).expect("writes");
    // The new CAs are first trusted, then sign, and finally are the only ones.
    let trusted = CertificateAuthorities::from_parts(&both, &old).expect("fits");
    assert!(trusted.are_rotating() && trusted.signing_certificates() == pki.bundles);
    dir.write_rotation_keys(CaGeneration::Next, Some(&new.keys_pem())).expect("writes");
    dir.write_authorities(&trusted).expect("writes");
    assert_eq!(dir.rotation_keys(CaGeneration::Next).expect("reads"), Some(new.keys_pem()));
    assert_eq!(dir.authorities().expect("opens").keys_pem(), old);
    let signing = CertificateAuthorities::from_parts(&both, &new.keys_pem()).expect("fits");
    let key = signing_request().expect("request");
    let name = NodeSubject { cluster_id: CLUSTER.into(), name: "node-1".into(), uid: "u-1".into() };
    let made = signing.issue_node(&key.1, &name, LIFE, pki.now).expect("signs");
    let of_new = inspect::summarize(&made, &new.bundles().node, "node").expect("parses");
    assert!(
        !of_new.issuer.is_empty()
            && of_new.issuer == inspect::summarize(&made, &both.node, "node").expect("parses").issuer
    );
    assert_eq!(inspect::summarize(&made, &pki.bundles.node, "node").expect("parses").issuer, "");
    dir.write_authorities(&signing).expect("writes");
    dir.write_rotation_keys(CaGeneration::Next, None).expect("removes");
    dir.write_rotation_keys(CaGeneration::Next, None).expect("is gone already");
    assert_eq!(dir.authorities().expect("opens").signing_certificates(), new.bundles());
    // After a crash between writing the keys and the bundles, both CA certificates exist, so either key matches.
    dir.write_authorities(&new).expect("writes");
    assert!(!dir.authorities().expect("opens").are_rotating());
    assert_eq!(dir.bundles().expect("reads"), new.bundles());
}

#[test]
fn only_a_kubeconfig_that_hactl_wrote_is_renewed() {
    use crate::pki::kubeconfig::{self, KubeconfigServer};
    let pki = TestPki::new();
    let servers =
        [KubeconfigServer { context: "a".into(), url: "https://h:1".into(), tls_name: Some("kubernetes".into()) }];
    let before = pki.user();
    let text = kubeconfig::render("admin", &servers, &before, &pki.bundles);
    assert_eq!(kubeconfig::certificate(&text).expect("ours"), before.certificate_pem);
    let after = pki.user();
    let other = TestPki::new().bundles;
    let renewed = kubeconfig::renewed(&text, &after, &other.client).expect("ours");
    assert_eq!(renewed, kubeconfig::render("admin", &servers, &after, &other));
    for foreign in ["", "apiVersion: v1", "{\"users\":[]}", &text.replace("client-key-data", "token")] {
        assert!(kubeconfig::renewed(foreign, &after, &other.client).is_err(), "{foreign}");
    }
}

#[test]
fn cas_that_were_created_with_the_clock_ahead_are_valid() {
    let now = crate::pki::unix_now();
    for ahead in [8 * 3600, 20 * 365 * 24 * 3600] {
        let issuers = CertificateAuthorities::create(CLUSTER, &CertificateLifetimes::default(), now + ahead);
        let validity = crate::pki::expiry(&issuers.expect("issuers").bundles().client, "client").expect("parses");
        assert!(validity.is_valid_at(now), "{ahead}");
    }
}

#[tokio::test]
async fn the_clock_client_ignores_dates_but_not_the_issuer() {
    let mut pki = TestPki::new();
    for offset in [-400 * 24 * 3600, 400 * 24 * 3600] {
        pki.now = crate::pki::unix_now() + offset;
        let certificate = tls::ReloadableCertificate::new(&pki.api(), "test").expect("pair");
        let server = tls::api_server(&certificate, &pki.bundles, GRACE).expect("server");
        let connect = |client| handshake(server.clone(), client, tls::API_NAME, &pki.bundles);

        let error = connect(tls::api_client(&pki.bundles.client, None).expect("client")).await.expect_err("rejected");
        assert!(crate::clock::is_validity_error(&error), "{error}");
        assert!(connect(tls::clock_client(&pki.bundles.client).expect("client")).await.is_ok());
        assert!(connect(tls::clock_client(&TestPki::new().bundles.client).expect("client")).await.is_err());
    }
}
