//! The console's files and sessions, and the rules for requests from browsers.

use std::io::Read;

use apiserver::{OidcAuthenticator, OidcLoginError, OidcLoginRequest, OidcTokens};
use control::auth::authorizer::{MASTERS_GROUP, UserIdentity};
use control::auth::tokens::{InvalidTokenError, TokenAuthenticationResult};
use futures::StreamExt;
use http::StatusCode;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;

use crate::{MAPS, PODS, TestApiResponse, TestApiServer, aggregation};

const KEY: &str = "a2V5LWtleS1rZXkta2V5LWtleS1rZXkta2V5LWtleS0";
const OTHER_KEY: &str = "b3RoZXItb3RoZXItb3RoZXItb3RoZXItb3RoZXItb3Q";
const HOST: &str = "master.example:6443";
const SELF_SUBJECT_REVIEWS: &str = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
/// The time of the test server's clock, in seconds since the Unix epoch.
const NOW: i64 = 1_767_225_600;

/// A provider whose tokens are `oidc:<administrator's name>:<seconds of validity>:<anything>`. Its only valid code is
/// the nonce and the PKCE verifier of the sign-in, which its authorization URL reveals.
pub struct FakeOidcProvider;

#[async_trait::async_trait]
impl OidcAuthenticator for FakeOidcProvider {
    async fn authenticate(&self, token: &str) -> Option<Result<TokenAuthenticationResult, InvalidTokenError>> {
        let mut fields = token.strip_prefix("oidc:")?.split(':');
        let user = UserIdentity::authenticated(fields.next()?, vec![MASTERS_GROUP.into()]);
        let valid_until = NOW + fields.next()?.parse::<i64>().ok()?;
        Some(Ok(TokenAuthenticationResult { user, audiences: Vec::new(), valid_until, stale_seconds: None }))
    }

    fn login_issuer(&self) -> Option<String> {
        Some("https://provider.example".into())
    }

    async fn authorization_url(&self, login: &OidcLoginRequest) -> Result<String, OidcLoginError> {
        Ok(format!("{} {} {}{}", login.redirect_uri, login.state, login.nonce, login.code_verifier))
    }

    async fn exchange_code(&self, code: &str, login: &OidcLoginRequest) -> Result<OidcTokens, OidcLoginError> {
        if code != format!("{}{}", login.nonce, login.code_verifier) {
            return Err(OidcLoginError::Rejected("invalid_grant".into()));
        }
        Ok(OidcTokens { id_token: "oidc:jane:60".into(), refresh_token: Some("oidc:jane-refreshed:120".into()) })
    }

    async fn refresh(&self, refresh_token: &str) -> Result<OidcTokens, OidcLoginError> {
        Ok(OidcTokens { id_token: refresh_token.to_owned(), refresh_token: None })
    }
}

/// A page's session key and its browser's cookies, oldest first.
#[derive(Clone)]
struct TestBrowser {
    key: String,
    cookies: Vec<String>,
}

impl TestBrowser {
    fn new(key: &str) -> Self {
        Self { key: key.to_owned(), cookies: vec!["other=1".to_owned()] }
    }

    async fn signed_in(api: &TestApiServer, token: &str) -> Self {
        let mut browser = Self::new(KEY);
        let response = browser.post(api, "/ui/auth/token", json!({"token": token})).await;
        assert_eq!(response.status, StatusCode::OK, "{}", response.text);
        browser
    }

    async fn send(&mut self, api: &TestApiServer, method: &str, path: &str, body: Vec<u8>) -> TestApiResponse {
        let cookies = self.cookies.join("; ");
        let headers = [("host", HOST), ("x-hactl-session", self.key.as_str()), ("cookie", cookies.as_str())];
        let response = api.send(method, path, &headers, body).await;
        for line in response.headers.get_all("set-cookie") {
            let (cookie, attributes) = line.to_str().expect("text").split_once("; ").expect("attributes");
            assert!(cookie.starts_with("__Host-") && cookie.len() <= 4096, "{cookie}");
            assert!(attributes.ends_with("; Path=/; Secure; HttpOnly; SameSite=Strict"), "{attributes}");
            self.cookies.retain(|old| old.split('=').next() != cookie.split('=').next());
            if !attributes.starts_with("Max-Age=0;") {
                self.cookies.push(cookie.to_owned());
            }
        }
        response
    }

    async fn post(&mut self, api: &TestApiServer, path: &str, body: Value) -> TestApiResponse {
        self.send(api, "POST", path, body.to_string().into_bytes()).await
    }

    /// Returns the name of the signed-in user, or the status code of the rejection.
    async fn user(&mut self, api: &TestApiServer) -> Result<String, u16> {
        let response = self.post(api, SELF_SUBJECT_REVIEWS, json!({})).await;
        response.body["status"]["userInfo"]["username"].as_str().map(str::to_owned).ok_or(response.status.as_u16())
    }

    /// Starts a sign-in at the provider, and returns the code and the state with which the provider would return.
    async fn start_oidc(&mut self, api: &TestApiServer) -> (String, String) {
        let started = self.post(api, "/ui/auth/oidc/start", json!({})).await;
        let fields = Vec::from_iter(started.body["url"].as_str().unwrap_or_default().split(' '));
        let [redirect_uri, state, code] = fields[..] else { panic!("{}", started.text) };
        assert_eq!(redirect_uri, format!("https://{HOST}/ui/"));
        (code.to_owned(), state.to_owned())
    }
}

#[tokio::test]
async fn the_files_are_served_to_anyone() {
    let mut api = TestApiServer::new().await;
    api.user = None;
    let page = api.get("/ui/?code=a&state=b").await;
    assert_eq!(page.headers["content-type"], "text/html; charset=utf-8");
    let compressed = api.raw("GET", "/ui/", &[("accept-encoding", "gzip, br")], Vec::new()).await;
    assert_eq!(compressed.headers()["content-encoding"], "gzip");
    let bytes = compressed.into_body().collect().await.expect("a body").to_bytes();
    let mut text = String::new();
    flate2::read::GzDecoder::new(&bytes[..]).read_to_string(&mut text).expect("gzip");
    assert_eq!(text, page.text);
    let etag = page.headers["etag"].to_str().expect("text");
    for (method, path, header, code) in [
        ("GET", "/ui", ("accept", "*/*"), 302),
        ("GET", "/ui/", ("if-none-match", etag), 304),
        ("GET", "/ui/", ("if-none-match", "\"old\""), 200),
        // The provider redirects here from its own site.
        ("GET", "/ui/", ("sec-fetch-site", "cross-site"), 200),
        ("GET", "/ui/../mod.rs", ("accept", "*/*"), 404),
        ("POST", "/ui/", ("accept", "*/*"), 405),
        ("GET", "/ui/auth/logout", ("x-hactl-session", KEY), 405),
        ("POST", "/ui/auth/logout", ("accept", "*/*"), 400),
        ("POST", "/ui/auth/logout", ("x-hactl-session", "c2hvcnQ"), 400),
        ("POST", "/ui/auth/token", ("sec-fetch-site", "same-site"), 403),
    ] {
        let response = api.send(method, path, &[header], Vec::new()).await;
        assert_eq!(response.status.as_u16(), code, "{method} {path} {header:?}: {}", response.text);
        let policy = response.headers["content-security-policy"].to_str().expect("text");
        assert!(policy.starts_with("default-src 'none'; script-src 'self';"), "{policy}");
    }
    let config = api.get("/ui/auth/config").await;
    assert_eq!(config.body, json!({"mode": "master", "oidcIssuer": "https://provider.example"}));
}

#[tokio::test]
async fn a_session_needs_both_its_key_and_its_cookie() {
    let mut api = TestApiServer::new().await;
    let mut browser = TestBrowser::signed_in(&api, "oidc:jane:60").await;
    assert_eq!(browser.user(&api).await, Ok("jane".into()), "the client certificate is ignored");
    assert_eq!(TestBrowser::new(KEY).user(&api).await, Err(401));
    api.user = None;
    let mut damaged = browser.clone();
    damaged.cookies[1].pop();
    let with_key = |key: &str| TestBrowser { key: key.to_owned(), ..browser.clone() };
    for mut half in [damaged, with_key(OTHER_KEY), with_key("!")] {
        assert_eq!(half.user(&api).await, Err(401));
    }
    let cookies = browser.cookies.join("; ");
    assert_eq!(api.send("GET", MAPS, &[("cookie", &cookies)], Vec::new()).await.status, StatusCode::UNAUTHORIZED);

    let other_master = TestApiServer::with_replica(api.replica.clone());
    let listed = browser.send(&other_master, "GET", MAPS, Vec::new()).await;
    assert_eq!(listed.status, StatusCode::OK, "{}", listed.text);
    assert_eq!(listed.headers["cache-control"], "no-store");
    assert_eq!(listed.headers["x-content-type-options"], "nosniff");
    let audited = Value::from(other_master.audit_log.take()).to_string();
    assert!(audited.contains("\"jane\"") && !audited.contains("oidc:") && !audited.contains(KEY), "{audited}");

    for (path, body, code) in [
        ("/ui/auth/token", json!({"token": "wrong"}), 401),
        ("/ui/auth/token", json!([]), 400),
        ("/ui/auth/token", json!({"token": "a".repeat(32 << 10)}), 413),
        ("/ui/auth/refresh", json!({}), 401),
    ] {
        assert_eq!(browser.post(&api, path, body).await.status.as_u16(), code, "{path}");
    }
    assert_eq!(browser.user(&api).await, Ok("jane".into()));
    // Signing out repeats no name that a client has made up.
    let made_up = browser.cookies[1].replacen('=', "x=", 1);
    browser.cookies.push(made_up.clone());
    browser.post(&api, "/ui/auth/logout", json!({})).await;
    assert_eq!(browser.cookies, ["other=1", made_up.as_str()]);
}

#[tokio::test]
async fn cookies_hold_the_longest_token_and_do_not_pile_up() {
    let api = TestApiServer::new().await;
    let longest = format!("{:x<16384}", "oidc:jane:60:");
    let mut browser = TestBrowser::signed_in(&api, &longest).await;
    assert_eq!(browser.user(&api).await, Ok("jane".into()));
    browser.post(&api, "/ui/auth/token", json!({"token": "oidc:joe:60"})).await;
    assert_eq!((browser.user(&api).await, browser.cookies.len()), (Ok("joe".into()), 2));

    browser.key = OTHER_KEY.to_owned();
    browser.post(&api, "/ui/auth/token", json!({"token": longest})).await;
    assert_eq!(TestBrowser { key: KEY.to_owned(), ..browser.clone() }.user(&api).await, Ok("joe".into()));
    for first in 'A'..='E' {
        browser.key = format!("{first}{}", &KEY[1..]);
        browser.post(&api, "/ui/auth/token", json!({"token": longest})).await;
        assert_eq!(browser.user(&api).await, Ok("jane".into()));
        assert!(browser.cookies.join("; ").len() < 32 << 10);
    }
}

#[tokio::test]
async fn single_sign_on_finishes_only_in_the_page_that_started_it() {
    const FINISH: &str = "/ui/auth/oidc/finish";
    let api = TestApiServer::new().await;
    let mut browser = TestBrowser::new(KEY);
    let mut attacker = TestBrowser::new(OTHER_KEY);
    let (earlier_code, earlier_state) = browser.start_oidc(&api).await;
    let (code, state) = browser.start_oidc(&api).await;
    let (foreign_code, foreign_state) = attacker.start_oidc(&api).await;
    // Another port of the host can set cookies.
    browser.cookies.push(attacker.cookies[1].clone());
    for (code, state, status) in
        [(&foreign_code, &foreign_state, 400), (&earlier_code, &earlier_state, 400), (&foreign_code, &state, 401)]
    {
        assert_eq!(browser.post(&api, FINISH, json!({"code": code, "state": state})).await.status.as_u16(), status);
    }
    let finish = json!({"code": code, "state": state});
    assert_eq!(browser.post(&api, FINISH, finish.clone()).await.body, json!({"expires": (NOW + 60) * 1000}));
    assert_eq!(browser.user(&api).await, Ok("jane".into()));
    assert_eq!(browser.post(&api, FINISH, finish).await.status, StatusCode::BAD_REQUEST, "a state is used once");
    // The second refresh needs the refresh token that the first did not replace.
    for _ in 0..2 {
        let refreshed = browser.post(&api, "/ui/auth/refresh", json!({})).await;
        assert_eq!(refreshed.body, json!({"expires": (NOW + 120) * 1000}));
    }
    assert_eq!(browser.user(&api).await, Ok("jane-refreshed".into()));
    let headers = [("host", "master.example@evil.example"), ("x-hactl-session", KEY)];
    assert_eq!(api.send("POST", "/ui/auth/oidc/start", &headers, Vec::new()).await.status, StatusCode::BAD_REQUEST);
}

#[tokio::test(start_paused = true)]
async fn sessions_and_sign_in_attempts_are_limited() {
    let api = TestApiServer::with_scheduled_pod("p").await;
    for (token_seconds, stream_seconds) in [(60, 60), (1_000_000, 12 * 3600)] {
        let mut browser = TestBrowser::signed_in(&api, &format!("oidc:jane:{token_seconds}")).await;
        let start = tokio::time::Instant::now();
        browser.send(&api, "GET", &format!("{PODS}/p/log?follow=true"), Vec::new()).await;
        assert_eq!(start.elapsed().as_secs(), stream_seconds);
    }
    let mut browser = TestBrowser::new(KEY);
    let mut codes = Vec::new();
    for _ in 0..70 {
        codes.push(browser.post(&api, "/ui/auth/refresh", json!({})).await.status.as_u16());
    }
    assert_eq!((codes[59], codes[69]), (401, 429));
    assert_eq!(browser.post(&api, "/ui/auth/logout", json!({})).await.status, StatusCode::OK);
}

#[tokio::test]
async fn watches_and_logs_accept_the_key_as_a_subprotocol() {
    let mut api = TestApiServer::with_scheduled_pod("p").await;
    api.user = None;
    let browser = TestBrowser::signed_in(&api, "oidc:jane:60").await;
    for (path, start) in [("?watch=true", "{\"type\":\"ADDED\""), ("/p/log", "p n c")] {
        let mut request = format!("ws://{HOST}{PODS}{path}").into_client_request().expect("a request");
        for (name, value) in [
            ("sec-websocket-protocol", format!("session.hactl.io.{KEY}, binary.k8s.io")),
            ("cookie", browser.cookies.join("; ")),
            ("origin", format!("https://{HOST}")),
            ("user-agent", "Mozilla/5.0".to_owned()),
        ] {
            request.headers_mut().insert(name, value.parse().expect("a header"));
        }
        let (socket, response) = tokio_tungstenite::client_async(request, api.connection()).await.expect("switched");
        assert_eq!(response.headers()["sec-websocket-protocol"], "binary.k8s.io");
        let mut messages = socket.filter(|message| std::future::ready(!matches!(message, Ok(Message::Pong(_)))));
        let first = messages.next().await.expect("open").expect("a message").into_data();
        assert!(first.starts_with(start.as_bytes()), "{first:?}");
    }
}

#[tokio::test]
async fn a_session_never_reaches_pods_nodes_or_aggregated_servers() {
    let api = TestApiServer::with_scheduled_pod("p").await;
    aggregation::register(&api, "example.com", "v1", "True").await;
    let mut browser = TestBrowser::signed_in(&api, "oidc:jane:60").await;
    for path in [
        "/api/v1/namespaces/default/pods/p/proxy/",
        "/api/v1/namespaces/default/pods/p/exec?command=cat",
        "/api/v1/namespaces/default/services/s/proxy/",
        "/api/v1/nodes/n/proxy/metrics",
    ] {
        assert_eq!(browser.send(&api, "GET", path, Vec::new()).await.status, StatusCode::FORBIDDEN, "{path}");
    }
    let aggregated = browser.send(&api, "GET", "/apis/example.com/v1/flunders", Vec::new()).await;
    // With a client certificate, the browser sends its cookies but no key.
    let cookies = browser.cookies.join("; ");
    let proxied = api.send("GET", &format!("{PODS}/p/proxy/"), &[("cookie", &cookies)], Vec::new()).await;
    for TestApiResponse { text: seen, .. } in [aggregated, proxied] {
        assert!(seen.contains("other=1") && !seen.contains("hactl-") && !seen.contains(KEY), "{seen}");
    }
}

#[tokio::test]
async fn other_origins_and_proxied_pages_cannot_use_a_browsers_client_certificate() {
    let api = TestApiServer::with_scheduled_pod("p").await;
    let chromium = ("user-agent", "Mozilla/5.0");
    let forwarded = ("x-forwarded-for", "127.0.0.1");
    for (mut headers, code, is_sandboxed) in [
        (vec![("sec-fetch-site", "none")], 203, true),
        (vec![chromium], 203, true),
        (vec![("sec-fetch-site", "cross-site")], 403, true),
        (vec![("sec-fetch-site", "same-site")], 403, true),
        (vec![chromium, ("origin", "https://master.example:30443")], 403, true),
        (vec![chromium, ("origin", "null")], 403, true),
        // A dashboard behind `kubectl proxy`, and the WebSocket client of the conformance tests.
        (vec![chromium, ("origin", "http://localhost:8001"), forwarded], 203, false),
        (vec![("origin", "http://localhost")], 203, false),
    ] {
        headers.push(("host", HOST));
        let response = api.send("GET", &format!("{PODS}/p/proxy/"), &headers, Vec::new()).await;
        let policy = response.headers.get("content-security-policy");
        let has_sandbox = policy.is_some_and(|policy| policy.as_bytes().starts_with(b"sandbox;"));
        assert_eq!((response.status.as_u16(), has_sandbox), (code, is_sandboxed), "{headers:?}: {}", response.text);
    }
}
