//! Tests of token verification, key rotation, reloading and sign-in, against a provider on the loopback interface.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use apiserver::{OidcAuthenticator, OidcLoginError, OidcLoginRequest};
use axum::body::Body;
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use control::auth::oidc::JwtIssuer;
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, MutexGuard};
use problem::{Code, Problem};
use ring::rand::SystemRandom;
use ring::signature::{self, EcdsaKeyPair, KeyPair};
use serde_json::{Value, json};
use tokio_util::task::AbortOnDropHandle;

use super::{Authenticator, Config, ConsoleClient, jwt};
use crate::settings::secrets::SecretError;

const EXAMPLE_ISSUER: &str = "https://id.example.com";

/// A new ECDSA key, with the header of its tokens and its public half.
struct SigningKey {
    pair: EcdsaKeyPair,
    header: Value,
    jwk: Value,
}

impl SigningKey {
    fn new(id: &str, algorithm: &str) -> Self {
        let (parameters, curve) = match algorithm {
            "ES256" => (&signature::ECDSA_P256_SHA256_FIXED_SIGNING, "P-256"),
            _ => (&signature::ECDSA_P384_SHA384_FIXED_SIGNING, "P-384"),
        };
        let pkcs8 = EcdsaKeyPair::generate_pkcs8(parameters, &SystemRandom::new()).expect("a key");
        let pair = EcdsaKeyPair::from_pkcs8(parameters, pkcs8.as_ref(), &SystemRandom::new()).expect("a key");
        let point = &pair.public_key().as_ref()[1..];
        let (x, y) = point.split_at(point.len() / 2);
        let x = URL_SAFE_NO_PAD.encode(x);
        let y = URL_SAFE_NO_PAD.encode(y);
        let jwk = json!({"kty": "EC", "kid": id, "crv": curve, "x": x, "y": y});
        Self { pair, header: json!({"alg": algorithm, "kid": id}), jwk }
    }

    fn sign(&self, claims: &Value) -> String {
        let message = signing_input(&self.header, claims);
        let signature = self.pair.sign(&SystemRandom::new(), message.as_bytes()).expect("a signature");
        format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature))
    }
}

fn signing_input(header: &Value, claims: &Value) -> String {
    [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".")
}

/// Returns valid claims of `issuer`, with `changes` applied. A change to `null` removes the claim.
fn claims(issuer: &str, changes: Value) -> Value {
    let mut claims = json!({"iss": issuer, "aud": "hactl", "sub": "alice", "exp": rpc::pki::unix_now() + 600});
    let fields = claims.as_object_mut().expect("an object");
    fields.extend(changes.as_object().cloned().unwrap_or_default());
    fields.retain(|_, value| !value.is_null());
    claims
}

#[test]
fn only_a_current_token_with_the_issuers_signature_is_accepted() {
    // OpenSSL signed these with each RSA algorithm, because `ring` cannot generate an RSA key.
    let rsa: Value = serde_json::from_str(include_str!("rsa_tokens.json")).expect("JSON");
    let p256 = SigningKey::new("a", "ES256");
    let p384 = SigningKey::new("b", "ES384");
    let mut for_encryption = SigningKey::new("c", "ES256");
    for_encryption.jwk["use"] = "enc".into();
    let secret = json!({"kty": "oct", "kid": "d", "k": URL_SAFE_NO_PAD.encode("secret")});
    let keys = [&rsa["key"], &p256.jwk, &p384.jwk, &for_encryption.jwk, &secret, &json!(1)].map(Value::clone);
    let keys = jwt::parse_keys(&keys);
    let issuer = JwtIssuer {
        url: EXAMPLE_ISSUER.to_owned(),
        discovery_url: String::new(),
        certificate_authority: String::new(),
        audiences: vec!["hactl".to_owned()],
    };
    let verify = |token: &str| jwt::verify(token, &issuer, &keys).map(|_| ()).map_err(|error| error.to_string());
    let with = |changes: Value| p256.sign(&claims(EXAMPLE_ISSUER, changes));
    let valid = claims(EXAMPLE_ISSUER, Value::Null);
    let now = rpc::pki::unix_now();

    for token in [p256.sign(&valid), p384.sign(&valid), with(json!({"aud": ["other", "hactl"], "nbf": now + 30}))] {
        assert_eq!(verify(&token), Ok(()));
    }
    for token in rsa["tokens"].as_array().expect("a list").iter().filter_map(Value::as_str) {
        assert_eq!(verify(token), Ok(()), "{token}");
        let header = token.split('.').next();
        let signature = token.rsplit('.').next();
        let other = URL_SAFE_NO_PAD.encode(valid.to_string());
        assert!(verify(&[header.expect("a part"), &other, signature.expect("a part")].join(".")).is_err(), "{token}");
    }

    let hmac = signing_input(&json!({"alg": "HS256", "kid": "d"}), &valid);
    let tag = ring::hmac::sign(&ring::hmac::Key::new(ring::hmac::HMAC_SHA256, b"secret"), hmac.as_bytes());
    let mut embedded = SigningKey::new("e", "ES256");
    embedded.header["jwk"] = embedded.jwk.clone();
    for (token, expected) in [
        (format!("{}.", signing_input(&json!({"alg": "none"}), &valid)), "unknown variant `none`"),
        (format!("{hmac}.{}", URL_SAFE_NO_PAD.encode(tag)), "HS256 is not supported"),
        (format!("{}.", signing_input(&p256.header, &valid)), "the signature is invalid"),
        (SigningKey::new("a", "ES256").sign(&valid), "the signature is invalid"),
        (embedded.sign(&valid), "no known key"),
        (for_encryption.sign(&valid), "no known key"),
        (with(json!({"exp": now - 1})), "ExpiredSignature"),
        (with(json!({"exp": null})), "Missing required claim: exp"),
        (with(json!({"nbf": now + 600})), "ImmatureSignature"),
        (with(json!({"aud": "other"})), "InvalidAudience"),
        (with(json!({"aud": null})), "Missing required claim: aud"),
        (with(json!({"iss": "https://id.example.org"})), "InvalidIssuer"),
    ] {
        let error = verify(&token).expect_err(expected);
        assert!(error.contains(expected), "{expected}: {error}");
    }
}

/// What the fake provider serves and has seen.
#[derive(Default)]
struct FakeProviderState {
    /// The JSON for each path. Any other path gets 400.
    responses: BTreeMap<&'static str, Value>,
    /// The path, the `Authorization` header and the body of each request.
    requests: Vec<[String; 3]>,
}

/// An HTTPS provider, and an authenticator that is configured for it.
struct FakeProvider {
    url: String,
    state: Arc<Mutex<FakeProviderState>>,
    oidc: Arc<Authenticator>,
    server: AbortOnDropHandle<()>,
    config: Config,
}

async fn respond(
    state: Arc<Mutex<FakeProviderState>>,
    request: http::Request<hyper::body::Incoming>,
) -> Result<http::Response<Body>, http::Error> {
    let (head, body) = request.into_parts();
    let body = String::from_utf8_lossy(&body.collect().await.expect("a body").to_bytes()).into_owned();
    let authorization = head.headers.get("authorization").map_or("", |value| value.to_str().expect("text"));
    let mut state = state.lock();
    state.requests.push([head.uri.path().to_owned(), authorization.to_owned(), body]);
    match state.responses.get(head.uri.path()) {
        Some(json) => http::Response::builder().body(json.to_string().into()),
        None => http::Response::builder().status(400).body(r#"{"error": "invalid_grant"}"#.into()),
    }
}

impl FakeProvider {
    async fn start(key: &SigningKey) -> Self {
        let life = Duration::from_secs(3600);
        let credential = rpc::pki::authority::self_signed_server("localhost", life, rpc::pki::unix_now());
        let credential = credential.expect("a certificate");
        let mut tls = Arc::unwrap_or_clone(rpc::tls::web_server(&credential).expect("a configuration").config);
        tls.alpn_protocols.clear();
        let tls = tokio_rustls::TlsAcceptor::from(Arc::new(tls));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("https://localhost:{}", listener.local_addr().expect("an address").port());
        let discovery = json!({
            "issuer": url, "jwks_uri": format!("{url}/keys"), "token_endpoint": format!("{url}/token"),
            "authorization_endpoint": format!("{url}/auth?tenant=1"),
        });
        let responses = [("/.well-known/openid-configuration", discovery), ("/keys", json!({"keys": [key.jwk]}))];
        let state = Arc::new(Mutex::new(FakeProviderState { responses: responses.into(), requests: Vec::new() }));
        let served = state.clone();
        let server = AbortOnDropHandle::new(tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let Ok(stream) = tls.accept(stream).await else { continue };
                let state = served.clone();
                let service = hyper::service::service_fn(move |request| respond(state.clone(), request));
                tokio::spawn(
                    hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service),
                );
            }
        }));

        let issuer = json!({"url": url, "audiences": ["hactl"], "certificateAuthority": credential.certificate_pem});
        let file = json!({
            "apiVersion": "apiserver.config.k8s.io/v1beta1", "kind": "AuthenticationConfiguration",
            "jwt": [{"issuer": issuer, "claimMappings": {"username": {"claim": "sub", "prefix": "first:"}}}],
        });
        let console = ConsoleClient {
            issuer: None,
            client_id: "hactl".to_owned(),
            secret: Ok(Some("a:b".to_owned())),
            scopes: vec!["email".to_owned(), "openid".to_owned()],
        };
        let config = Config { text: Some(file.to_string()), console: Some(console) };
        let oidc = Authenticator::default();
        oidc.configure(config.clone()).await;
        Self { url, state, oidc: Arc::new(oidc), server, config }
    }

    fn state(&self) -> MutexGuard<'_, FakeProviderState> {
        self.state.lock()
    }

    /// Does what the provider's task does periodically.
    async fn fetch_keys(&self) {
        self.oidc.issuer(&self.url).expect("configured").provider.refresh().await;
    }

    /// Returns the name of the user of a new token, or `None` if the token is not accepted.
    async fn user(&self, key: &SigningKey) -> Option<String> {
        let result = self.oidc.authenticate(&key.sign(&claims(&self.url, Value::Null))).await;
        Some(result?.ok()?.user.name)
    }

    async fn edit(&self, from: &str, to: &str) {
        let text = self.config.text.as_ref().map(|text| text.replace(from, to));
        self.oidc.configure(Config { text, ..self.config.clone() }).await;
    }

    #[track_caller]
    fn assert_problem(&self, code: Code, expected: &str) {
        let problems = self.oidc.problems();
        assert!(
            problems.iter().any(|problem| problem.code == code && problem.message.contains(expected)),
            "{problems:?}"
        );
    }
}

#[tokio::test]
async fn keys_rotate_with_one_fetch_and_outlive_the_provider() {
    let old = SigningKey::new("old", "ES256");
    let new = SigningKey::new("new", "ES256");
    let provider = FakeProvider::start(&old).await;
    let _task = AbortOnDropHandle::new(tokio::spawn(provider.oidc.clone().run(provider.config.clone())));
    assert_eq!(provider.user(&old).await.as_deref(), Some("first:alice"), "the token waits for the first fetch");
    assert!(provider.oidc.authenticate(&old.sign(&claims(EXAMPLE_ISSUER, Value::Null))).await.is_none());

    provider.state().responses.insert("/keys", json!({"keys": [new.jwk]}));
    provider.state().requests.clear();
    let users = futures::future::join_all((0..20).map(|_| provider.user(&new))).await;
    assert!(users.iter().all(Option::is_some), "{users:?}");
    assert_eq!(provider.state().requests.iter().filter(|[path, ..]| path == "/keys").count(), 1);

    provider.server.abort();
    provider.fetch_keys().await;
    provider.assert_problem(Code::OidcIssuerUnreachable, "cannot fetch the keys of the OIDC issuer https://localhost");
    assert_eq!(provider.user(&old).await, None, "the key was withdrawn");
    provider.edit("first:", "second:").await;
    assert_eq!(provider.user(&new).await.as_deref(), Some("second:alice"), "a reload keeps the keys");
}

#[tokio::test]
async fn an_invalid_file_or_provider_is_reported() {
    let key = SigningKey::new("a", "ES256");
    let provider = FakeProvider::start(&key).await;
    provider.fetch_keys().await;
    for (from, to, field) in [
        ("audiences", "audience", "jwt[0].issuer.audience: Forbidden: unknown field"),
        ("CERTIFICATE", "KEY", "jwt[0].issuer.certificateAuthority: Invalid value"),
    ] {
        provider.edit(from, to).await;
        provider.assert_problem(Code::MasterMisconfigured, field);
        assert!(provider.user(&key).await.is_some(), "the previous file stays in use");
        provider.oidc.configure(provider.config.clone()).await;
        assert_eq!(provider.oidc.problems(), Vec::<Problem>::new());
    }

    let discovery = "/.well-known/openid-configuration";
    for (path, response, problem) in [
        ("/keys", json!({"keys": []}), "it publishes no RSA"),
        (discovery, json!({"issuer": provider.url, "jwks_uri": "http://localhost/keys"}), "with the scheme https"),
        (discovery, json!({"issuer": EXAMPLE_ISSUER}), "names another issuer"),
    ] {
        provider.state().responses.insert(path, response);
        provider.fetch_keys().await;
        provider.assert_problem(Code::OidcIssuerUnreachable, problem);
        assert_eq!(provider.user(&key).await, None);
    }

    provider.edit("\"hactl\"", "\"other\"").await;
    provider.assert_problem(Code::MasterMisconfigured, "console-oidc-client-id is not one of the issuer's `audiences`");
    assert_eq!(provider.oidc.login_issuer(), None);
}

#[tokio::test]
async fn sign_in_uses_pkce_and_checks_the_id_token() {
    let key = SigningKey::new("a", "ES256");
    let provider = FakeProvider::start(&key).await;
    // The verifier and its challenge are the example of RFC 7636.
    let request = OidcLoginRequest {
        redirect_uri: "https://master/ui/".to_owned(),
        state: "s".to_owned(),
        nonce: "n".to_owned(),
        code_verifier: "dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk".to_owned(),
    };
    assert!(matches!(provider.oidc.authorization_url(&request).await, Err(OidcLoginError::Unavailable(_))));
    provider.fetch_keys().await;
    let query = "tenant=1&response_type=code&client_id=hactl&redirect_uri=https%3A%2F%2Fmaster%2Fui%2F\
                 &scope=openid+email&state=s&nonce=n&code_challenge=E9Melhoa2OwvFrEMTJguCHaoeK1t8URWbuGJSstw-cM\
                 &code_challenge_method=S256";
    assert_eq!(provider.oidc.authorization_url(&request).await, Ok(format!("{}/auth?{query}", provider.url)));

    let exchange = async || provider.oidc.exchange_code("c", &request).await.err();
    let rejected = |reason: &str| Some(OidcLoginError::Rejected(reason.to_owned()));
    assert_eq!(exchange().await, rejected("the provider responded with invalid_grant"));
    let [_, authorization, form] = provider.state().requests.pop().expect("a request");
    assert_eq!(authorization, format!("Basic {}", STANDARD.encode("hactl:a%3Ab")));
    assert!(form.starts_with("grant_type=authorization_code&code=c&") && form.ends_with(&request.code_verifier));
    for (changes, expected) in [
        (json!({"nonce": "other"}), rejected("the ID token has the wrong nonce")),
        (Value::Null, rejected("the ID token has the wrong nonce")),
        (json!({"nonce": "n", "azp": "other"}), rejected("the ID token was issued to another client")),
        (json!({"nonce": "n", "exp": 1}), rejected("oidc: verify token: ExpiredSignature")),
        (json!({"nonce": "n"}), None),
    ] {
        provider.state().responses.insert("/token", json!({"id_token": key.sign(&claims(&provider.url, changes))}));
        assert_eq!(exchange().await, expected);
    }
    let tokens = provider.oidc.refresh("r").await.expect("refreshed");
    assert_eq!(tokens.refresh_token.as_deref(), Some("r"), "the provider did not replace it");
}

#[tokio::test]
async fn a_missing_secret_ends_only_the_sign_in_and_no_configuration_ends_all() {
    let key = SigningKey::new("a", "ES256");
    let provider = FakeProvider::start(&key).await;
    provider.fetch_keys().await;

    let mut config = provider.config.clone();
    config.console.as_mut().expect("a client").secret =
        Err(SecretError { name: "sso".into(), reason: "is missing".into() });
    provider.oidc.configure(config).await;
    provider.assert_problem(Code::MasterMisconfigured, "kube-system/sso is missing");
    assert_eq!(provider.oidc.login_issuer(), None);
    assert!(provider.user(&key).await.is_some());

    provider.oidc.configure(Config::default()).await;
    assert_eq!(provider.user(&key).await, None);
    assert!(provider.oidc.problems().is_empty());
}
