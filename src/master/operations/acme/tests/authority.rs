//! A fake certificate authority with renewal information, faults and a settable clock. It checks no signature, and it
//! also stands in for the nodes, by serving the challenges in `served`, and as an HTTP proxy for all public names.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use bytes::Bytes;
use http::{Response, Uri};
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::operations::acme::plan::DAY_S;

pub struct Order {
    pub request: Value,
    /// The hosts, each with the status of its authorization.
    hosts: BTreeMap<String, &'static str>,
    certificate: Option<String>,
}

pub enum Front {
    OldServer,
    /// Redirects to the same path at this origin.
    Redirect(&'static str),
}

#[derive(Default)]
pub struct Authority {
    pub address: String,
    pub now: i64,
    /// With `None`, the directory has no `renewalInfo`.
    pub window: Option<Range<i64>>,
    pub failing_hosts: BTreeSet<String>,
    /// The hosts whose validation never ends.
    pub slow_hosts: BTreeSet<String>,
    /// The responses to the next new orders.
    pub faults: VecDeque<Response<String>>,
    pub served: Vec<String>,
    /// The responses for the public names that do not lead straight to the nodes.
    pub fronts: BTreeMap<String, Front>,
    pub accounts: usize,
    pub validations: usize,
    /// The hosts of the deactivated authorizations.
    pub deactivated: BTreeSet<String>,
    pub orders: Vec<Order>,
}

pub fn problem(status: u16, kind: &str, detail: &str) -> Response<String> {
    let body = json!({"type": format!("urn:ietf:params:acme:error:{kind}"), "detail": detail});
    Response::builder().status(status).body(body.to_string()).unwrap()
}

fn decode(text: &Value) -> Vec<u8> {
    BASE64_URL_SAFE_NO_PAD.decode(text.as_str().unwrap_or_default()).unwrap()
}

fn time(seconds: i64) -> Timestamp {
    Timestamp::from_second(seconds).unwrap()
}

impl Authority {
    pub async fn start(now: i64) -> Arc<Mutex<Self>> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let authority = Arc::new(Mutex::new(Self { address, now, ..Self::default() }));

        let shared = authority.clone();
        let handler = move |uri: Uri, body: Bytes| std::future::ready(shared.lock().handle(&uri, &body));
        tokio::spawn(axum::serve(listener, axum::Router::new().fallback(handler)).into_future());
        authority
    }

    pub fn url(&self, path: &str) -> String {
        format!("http://{}/{path}", self.address)
    }

    fn handle(&mut self, uri: &Uri, body: &[u8]) -> Response<String> {
        let path = uri.path();
        match uri.host().and_then(|host| self.fronts.get(host)) {
            Some(Front::OldServer) => return Response::new("welcome".into()),
            Some(Front::Redirect(origin)) => {
                let response = Response::builder().status(308).header("location", format!("{origin}{path}"));
                return response.body(String::new()).unwrap();
            }
            None => {}
        }

        let signed: Value = serde_json::from_slice(body).unwrap_or_default();
        let payload = serde_json::from_slice(&decode(&signed["payload"])).unwrap_or_default();
        let mut response = self.route(&Vec::from_iter(path.split('/').skip(1)), payload);

        let date = time(self.now).strftime("%a, %d %b %Y %H:%M:%S GMT").to_string();
        response.headers_mut().insert("date", date.parse().unwrap());
        response.headers_mut().insert("replay-nonce", 1.into());
        response
    }

    fn route(&mut self, path: &[&str], payload: Value) -> Response<String> {
        let id = path.get(1).and_then(|id| id.parse::<usize>().ok()).unwrap_or_default();
        let body = match *path {
            ["directory", _] => json!({
                "newNonce": self.url("nonce"), "newAccount": self.url("account"), "newOrder": self.url("order"),
                "renewalInfo": self.window.as_ref().map(|_| self.url("renewal")),
            }),
            ["nonce"] => Value::Null,
            ["account"] => {
                self.accounts += 1;
                return self.created(&format!("account/{}", self.accounts), &json!({}));
            }
            ["order"] => return self.faults.pop_front().unwrap_or_else(|| self.place(payload)),
            ["order", _] => self.order(id),
            ["authorization", _, host] if payload["status"] == "deactivated" => {
                self.deactivated.insert(host.to_owned());
                json!({"identifier": {"type": "dns", "value": host}, "status": "deactivated", "challenges": []})
            }
            ["authorization", _, host] => json!({
                "identifier": {"type": "dns", "value": host}, "status": self.orders[id].hosts[host],
                "challenges": [self.challenge(id, host)],
            }),
            ["challenge", _, host] => self.validate(id, host),
            ["finalize", _] => self.finalize(id, decode(&payload["csr"])),
            ["certificate", _] => return Response::new(self.orders[id].certificate.clone().unwrap()),
            ["renewal", _] => {
                let window = self.window.as_ref().unwrap();
                json!({"suggestedWindow": {"start": time(window.start), "end": time(window.end)}})
            }
            [".well-known", "acme-challenge", token] => {
                let served = self.served.iter().find(|served| served.starts_with(token));
                return Response::new(served.cloned().unwrap_or_default());
            }
            _ => panic!("unexpected request for {path:?}"),
        };
        Response::new(body.to_string())
    }

    fn created(&self, path: &str, body: &Value) -> Response<String> {
        Response::builder().status(201).header("location", self.url(path)).body(body.to_string()).unwrap()
    }

    fn place(&mut self, request: Value) -> Response<String> {
        let identifiers = request["identifiers"].as_array().unwrap().iter();
        let hosts = identifiers.map(|one| (one["value"].as_str().unwrap().to_owned(), "pending")).collect();
        let id = self.orders.len();
        self.orders.push(Order { request, hosts, certificate: None });
        self.created(&format!("order/{id}"), &self.order(id))
    }

    fn order(&self, id: usize) -> Value {
        let order = &self.orders[id];
        let unfinished =
            ["invalid", "pending"].into_iter().find(|status| order.hosts.values().any(|one| one == status));
        let authorizations = order.hosts.keys().map(|host| self.url(&format!("authorization/{id}/{host}")));
        json!({
            "status": unfinished.unwrap_or(if order.certificate.is_some() { "valid" } else { "ready" }),
            "authorizations": Vec::from_iter(authorizations), "replaces": order.request["replaces"],
            "finalize": self.url(&format!("finalize/{id}")), "certificate": self.url(&format!("certificate/{id}")),
        })
    }

    fn challenge(&self, id: usize, host: &str) -> Value {
        let status = self.orders[id].hosts[host];
        json!({
            "type": "http-01", "url": self.url(&format!("challenge/{id}/{host}")), "status": status,
            "token": format!("{id}-{}", host.replace('.', "-")),
            "error": (status == "invalid").then(|| json!({"type": "dns", "detail": "no such domain"})),
        })
    }

    fn validate(&mut self, id: usize, host: &str) -> Value {
        self.validations += 1;
        if !self.slow_hosts.contains(host) {
            let status = if self.failing_hosts.contains(host) { "invalid" } else { "valid" };
            self.orders[id].hosts.insert(host.into(), status);
        }
        self.challenge(id, host)
    }

    /// Issues a certificate for 90 days.
    fn finalize(&mut self, id: usize, request: Vec<u8>) -> Value {
        assert_eq!(self.order(id)["status"], "ready");
        let date = |seconds: i64| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds.unsigned_abs());
        let mut request = rcgen::CertificateSigningRequestParams::from_der(&request.into()).unwrap();
        request.params.not_before = date(self.now);
        request.params.not_after = date(self.now + 90 * DAY_S);
        request.params.use_authority_key_identifier_extension = true;

        let issuer = rcgen::Issuer::new(rcgen::CertificateParams::default(), rcgen::KeyPair::generate().unwrap());
        self.orders[id].certificate = Some(request.signed_by(&issuer).unwrap().pem());
        self.order(id)
    }
}
