//! The `proxy` of pods, Services and nodes: any HTTP request, carried through a link to a port of a pod or to its node's own
//! endpoint; and what both ends speak after it, if the answer is 101.
//!
//! Not here: TLS, which the node speaks with the pod; nothing is rewritten in what comes back.
//!
//! **Invariant:** what proves to this server who the user is goes no further.

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri, Version, header};
use hyper_util::rt::TokioIo;
use objects::meta;
use serde_json::Value;

use super::target::Target;
use crate::authn;
use crate::config::{PodRef, StreamError};
use crate::link::{Asked, Session};
use crate::query;
use crate::read;
use crate::server::Call;
use crate::status::{Failure, Result};
use crate::streams::{Offer, Switched, over_link, switch};
use crate::workers::record_bytes;

/// What concerns one connection, and who the user is here.
const NOT_PASSED_ON: &[&str] = &[
    "authorization",
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];
/// The port that a kubelet has elsewhere: clients name it.
const KUBELET_PORT: &str = "10250";
const IMPERSONATION: &str = "impersonate-";
/// The label by which a slice names its Service.
const SERVICE_NAME: &str = "kubernetes.io/service-name";
/// Where a pod says no port.
const PORT: u16 = 80;

/// `[https:]name[:port]`
#[derive(Debug, PartialEq, Eq)]
struct Name<'a> {
    scheme: &'a str,
    name: &'a str,
    port: &'a str,
}

impl<'a> Name<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let parts: Vec<&str> = text.split(':').collect();
        let (scheme, name, port) = match parts.as_slice() {
            [name] => ("", *name, ""),
            [name, port] => ("", *name, *port),
            [scheme, name, port] => (*scheme, *name, *port),
            _ => return None,
        };
        (matches!(scheme, "" | "http" | "https") && !name.is_empty()).then_some(Self { scheme, name, port })
    }
}

pub async fn proxy(call: &Call, mut parts: Parts, body: Body) -> Result<Response> {
    let resource = &call.resource;
    if resource.rest.is_empty() && matches!(parts.method, Method::GET | Method::HEAD) {
        return moved(&parts.uri);
    }
    let switch = if call.headers.contains_key(header::UPGRADE) { Some(switch(&mut parts)?) } else { None };
    let invalid = || Failure::bad_request(format!("invalid {} request {:?}", resource.resource, resource.name));
    let name = Name::parse(&resource.name).ok_or_else(invalid)?;
    let asked =
        Asked { verb: resource.verb.to_owned(), resource: resource.resource.clone(), name: resource.name.clone() };
    let (pod, session, host) = match resource.resource.as_str() {
        "nodes" => (node(call, &name).await?, Session::Node { asked }, name.name.to_owned()),
        of => {
            let (pod, port) = if of == "pods" { pod(call, &name).await? } else { service(call, &name).await? };
            let session = Session::Connect { port, tls: name.scheme == "https", asked: Some(asked) };
            (pod, session, format!("{}:{port}", name.name))
        }
    };
    let request = outgoing(call, &parts, &host, body)?;
    let opened = call.server.config.streams.open(&call.user, pod, session).await;
    let io = TokioIo::new(over_link(opened.map_err(unreachable)?));
    let broken = |error: hyper::Error| Failure::no_answer(format!("error trying to reach service: {error}"));
    let (mut sender, connection) = hyper::client::conn::http1::handshake(io).await.map_err(broken)?;
    // Ends with the answer's body, or with whoever reads it.
    tokio::spawn(connection.with_upgrades());
    let mut response = sender.send_request(request).await.map_err(broken)?;
    *response.version_mut() = Version::HTTP_11;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let unasked = || Failure::no_answer("error trying to reach service: it switched protocols unasked");
        let switch = switch.ok_or_else(unasked)?;
        let program = hyper::upgrade::on(&mut response);
        let offer = Offer::passed_on(call, switch, response.map(|_| Body::empty()));
        return Ok(offer.switch(|switched| async move {
            let (Switched::Bytes(mut client), Ok(program)) = (switched, program.await) else { return };
            // Whichever ends first ends the other; how is nobody's news.
            let _ = tokio::io::copy_bidirectional(&mut client, &mut TokioIo::new(program)).await;
        }));
    }
    let mut response = response.map(Body::new);
    strip(response.headers_mut());
    Ok(response)
}

fn unreachable(error: StreamError) -> Failure {
    match error {
        StreamError::Forbidden(why) => Failure::denied(why),
        other => Failure::no_answer(format!("error trying to reach service: {other}")),
    }
}

/// As Kubernetes does, so that relative links of a root page lead back here.
fn moved(uri: &Uri) -> Result<Response> {
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let place = HeaderValue::from_str(&format!("{}/{query}", uri.path())).map_err(Failure::internal)?;
    Ok((StatusCode::MOVED_PERMANENTLY, [(header::LOCATION, place)]).into_response())
}

fn outgoing(call: &Call, parts: &Parts, host: &str, body: Body) -> Result<Request<Body>> {
    let path = if call.resource.rest.is_empty() { "/" } else { &call.resource.rest };
    let query = parts.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let mut request = Request::new(body);
    *request.method_mut() = parts.method.clone();
    *request.uri_mut() = format!("{path}{query}").parse().map_err(|_| Failure::bad_request("the path is no path"))?;
    let mut headers = call.headers.clone();
    strip(&mut headers);
    without_token(&mut headers);
    if let Some(protocol) = call.headers.get(header::UPGRADE) {
        headers.insert(header::UPGRADE, protocol.clone());
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    }
    headers.insert(header::HOST, HeaderValue::from_str(host).map_err(Failure::internal)?);
    *request.headers_mut() = headers;
    Ok(request)
}

/// Takes out what is not passed on, and what `Connection` names beside it.
fn strip(headers: &mut HeaderMap) {
    let named: Vec<HeaderName> = headers
        .get_all(header::CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .filter_map(|name| name.trim().parse().ok())
        .collect();
    let gone = |name: &HeaderName| NOT_PASSED_ON.contains(&name.as_str()) || name.as_str().starts_with(IMPERSONATION);
    let gone: Vec<HeaderName> = headers.keys().filter(|name| gone(name)).cloned().collect();
    for name in gone.into_iter().chain(named) {
        headers.remove(name);
    }
}

/// Browsers put their bearer token among the protocols of a WebSocket.
fn without_token(headers: &mut HeaderMap) {
    let header::Entry::Occupied(present) = headers.entry(header::SEC_WEBSOCKET_PROTOCOL) else { return };
    let (_, values) = present.remove_entry_mult();
    let values: Vec<HeaderValue> = values.collect();
    let named = values.iter().filter_map(|value| value.to_str().ok()).flat_map(|value| value.split(','));
    let kept: Vec<&str> = named.map(str::trim).filter(|protocol| !protocol.starts_with(authn::PROTOCOL)).collect();
    if let Ok(kept) = HeaderValue::from_str(&kept.join(", "))
        && !kept.is_empty()
    {
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, kept);
    }
}

/// The node itself, which listens nowhere: its own endpoint is all that can be reached of it.
async fn node(call: &Call, name: &Name<'_>) -> Result<PodRef> {
    if !matches!(name.port, "" | KUBELET_PORT) {
        let why = format!("only the kubelet of node {} can be reached, not port {}", name.name, name.port);
        return Err(Failure::bad_request(why));
    }
    let root = read::at(call.replica(), query::Version::Newest).await?;
    root.get(&control::record::key(call.kind, "", name.name))
        .ok_or_else(|| Failure::not_found(call.kind, name.name))?;
    Ok(PodRef { node: name.name.to_owned(), ..PodRef::default() })
}

async fn pod(call: &Call, name: &Name<'_>) -> Result<(PodRef, u16)> {
    let target = Target::named(call, name.name).await?.placed()?;
    let port = match name.port {
        "" => first_port(&target.object),
        text => {
            text.parse().map_err(|_| Failure::bad_request(format!("invalid port {text:?} of pod {}", name.name)))?
        }
    };
    Ok((target.pod, port))
}

fn first_port(pod: &Value) -> u16 {
    let containers = meta::list(pod, &["spec", "containers"]).iter();
    let mut ports = containers.flat_map(|container| meta::list(container, &["ports"]));
    ports.find_map(|port| port_number(&port["containerPort"])).unwrap_or(PORT)
}

fn port_number(value: &Value) -> Option<u16> {
    value.as_u64().and_then(|port| u16::try_from(port).ok()).filter(|port| *port != 0)
}

/// A ready pod behind the Service, and its port.
async fn service(call: &Call, name: &Name<'_>) -> Result<(PodRef, u16)> {
    let root = read::at(call.replica(), query::Version::Newest).await?;
    let namespace = &call.resource.namespace;
    let key = control::record::key(call.kind, namespace, name.name);
    let record = root.get(&key).ok_or_else(|| Failure::not_found(call.kind, name.name))?;
    let port = call.work.run(record_bytes(record), || service_port(&control::record::parse(record), name.port)).await;
    let port = port.ok_or_else(|| {
        Failure::no_answer(format!("no service port {:?} found for service {:?}", name.port, name.name))
    })?;
    let label = (SERVICE_NAME, name.name);
    let slices = root.labelled("discovery.k8s.io", "endpointslices", namespace, &[label]);
    let mut ready: Vec<(String, u16)> = Vec::new();
    let bytes = slices.iter().map(|(_, slice)| record_bytes(slice)).sum();
    let collect = || {
        for (_, slice) in slices {
            ready.extend(endpoints(&control::record::parse(slice), &port));
        }
    };
    call.work.run(bytes, collect).await;
    let none = || Failure::no_answer(format!("no endpoints available for service {:?}", name.name));
    if ready.is_empty() {
        return Err(none());
    }
    let chosen = (call.server.context().draw() % ready.len() as u64) as usize;
    let (pod, port) = ready.swap_remove(chosen);
    Ok((Target::named(call, &pod).await.and_then(Target::placed).map_err(|_| none())?.pod, port))
}

/// The name of the Service's port that is meant: by name, by number, or the only one.
fn service_port(service: &Value, asked: &str) -> Option<String> {
    let ports = meta::list(service, &["spec", "ports"]);
    let of = |port: &Value| meta::text(port, &["name"]).to_owned();
    if asked.is_empty() {
        return match ports {
            [only] => Some(of(only)),
            // As Kubernetes: the one without a name, of which there is none here.
            _ => None,
        };
    }
    let number: Option<u16> = asked.parse().ok();
    let meant = |port: &&Value| of(port) == asked || (number.is_some() && port_number(&port["port"]) == number);
    ports.iter().find(meant).map(of)
}

/// The pods of a slice that are ready, with the port of this name.
fn endpoints(slice: &Value, name: &str) -> Vec<(String, u16)> {
    let port = meta::list(slice, &["ports"]).iter().find(|port| meta::text(port, &["name"]) == name);
    let Some(port) = port.and_then(|port| port_number(&port["port"])) else { return Vec::new() };
    let ready = |endpoint: &&Value| {
        meta::at(endpoint, &["conditions", "ready"]).is_none_or(|ready| ready != &Value::Bool(false))
    };
    let pods = meta::list(slice, &["endpoints"])
        .iter()
        .filter(ready)
        .filter(|endpoint| meta::text(endpoint, &["targetRef", "kind"]) == "Pod")
        .map(|endpoint| meta::text(endpoint, &["targetRef", "name"]).to_owned());
    pods.map(|pod| (pod, port)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn names_with_scheme_and_port() {
        for (text, want) in [
            ("web", Some(("", "web", ""))),
            ("web:80", Some(("", "web", "80"))),
            ("https:web:", Some(("https", "web", ""))),
            ("http:web:named", Some(("http", "web", "named"))),
            ("ftp:web:80", None),
            (":80", None),
            ("a:b:c:d", None),
        ] {
            let got = Name::parse(text).map(|name| (name.scheme, name.name, name.port));
            assert_eq!(got, want, "{text}");
        }
    }

    #[test]
    fn nothing_of_the_connection_or_the_login_is_passed_on() {
        let mut headers = HeaderMap::new();
        for name in
            ["authorization", "connection", "x-private", "impersonate-user", "impersonate-extra-a", "te", "accept"]
        {
            headers.insert(HeaderName::from_static(name), HeaderValue::from_static("x-private, close"));
        }
        strip(&mut headers);
        assert_eq!(headers.keys().map(HeaderName::as_str).collect::<Vec<_>>(), ["accept"]);
    }

    #[test]
    fn a_token_among_the_protocols_is_not_passed_on() {
        let mut headers = HeaderMap::new();
        let offered = "chat, base64url.bearer.authorization.k8s.io.c2VjcmV0,v2";
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(offered));
        without_token(&mut headers);
        assert_eq!(headers[header::SEC_WEBSOCKET_PROTOCOL], "chat, v2");
    }

    #[test]
    fn ports_of_services_and_endpoints() {
        let one = json!({"spec": {"ports": [{"port": 80}]}});
        let two = json!({"spec": {"ports": [{"name": "web", "port": 80}, {"name": "admin", "port": 81}]}});
        assert_eq!(service_port(&one, ""), Some(String::new()));
        assert_eq!(service_port(&one, "80"), Some(String::new()));
        assert_eq!(service_port(&two, ""), None);
        assert_eq!(service_port(&two, "81"), Some("admin".into()));
        assert_eq!(service_port(&two, "web"), Some("web".into()));
        assert_eq!(service_port(&two, "82"), None);
        let slice = json!({
            "ports": [{"name": "web", "port": 8080}],
            "endpoints": [
                {"targetRef": {"kind": "Pod", "name": "a"}, "conditions": {"ready": true}},
                {"targetRef": {"kind": "Pod", "name": "b"}, "conditions": {"ready": false}},
                {"targetRef": {"kind": "Pod", "name": "c"}},
                {"addresses": ["10.0.0.1"]},
            ],
        });
        assert_eq!(endpoints(&slice, "web"), [("a".to_owned(), 8080), ("c".to_owned(), 8080)]);
        assert!(endpoints(&slice, "admin").is_empty());
        assert_eq!(first_port(&json!({"spec": {"containers": [{}, {"ports": [{"containerPort": 9}]}]}})), 9);
        assert_eq!(first_port(&json!({"spec": {"containers": [{}]}})), PORT);
    }
}
