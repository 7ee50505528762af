//! Translates ingress-nginx's annotations to filters and to the other settings of a route, with the same defaults.

use k8s_openapi::api::networking::v1::Ingress;
use objects::typed;
use routing::template::Template;
use routing::{Cors, Filter, Limit, Protocol, SessionCookie, Timeouts};
use state::State;

use super::annotations::{Annotations, Expected, header_value, list, ranges, token};
use super::auth;
use crate::network::{K3S_CLASS, ingress_class};

const BURST_MULTIPLIER: u32 = 5;
const CORS_METHODS: &str = "GET, PUT, POST, DELETE, PATCH, OPTIONS";
const CORS_HEADERS: &str =
    "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,Cache-Control,Content-Type,Range,Authorization";
const CORS_MAX_AGE_S: u32 = 1_728_000;
/// Traefik has a self-signed certificate for this case.
const NO_CERTIFICATE: &str = "the Ingress asks for HTTPS, and spec.tls names no Secret: handshakes fail unless another \
                              Ingress has a certificate for its hosts";

/// Returns the filters of `ingress`, in the order of nginx's phases.
pub fn read(state: &State, ingress: &Ingress, annotations: &mut Annotations<'_>) -> Vec<Filter> {
    let mut filters = Vec::new();
    filters.extend(require_https(ingress, annotations));
    filters.extend(cors(annotations));
    filters.extend(redirects(annotations));
    filters.extend(limits(annotations));
    if let Some(bytes @ 1..) = annotations.parse("proxy-body-size", size) {
        filters.push(Filter::BodyLimit { bytes });
    }
    filters.extend(auth::read(state, typed::text(&ingress.metadata.namespace), annotations));
    filters.extend(rewrite(annotations));

    for (annotation, header) in [("upstream-vhost", "host"), ("x-forwarded-prefix", "x-forwarded-prefix")] {
        if let Some(value) = annotations.parse(annotation, str::parse) {
            filters.push(Filter::SetHeader { name: header.into(), value });
        }
    }
    filters
}

/// Returns whether `ingress` asks for HTTPS in Traefik's way, but names no TLS Secret.
pub fn lacks_certificate(ingress: &Ingress) -> bool {
    let entries = ingress.spec.as_ref().map(|spec| typed::items(&spec.tls)).unwrap_or_default();
    let is_https_router = Annotations::new(&ingress.metadata).traefik_requires_https();
    let expects_tls = is_https_router || (ingress_class(ingress) == Some(K3S_CLASS) && !entries.is_empty());
    expects_tls && entries.iter().all(|tls| typed::text(&tls.secret_name).is_empty())
}

fn require_https(ingress: &Ingress, annotations: &mut Annotations<'_>) -> Option<Filter> {
    let forbids_http = typed::annotation(&ingress.metadata, "kubernetes.io/ingress.allow-http") == Some("false");
    let is_https_router = annotations.traefik_requires_https();
    if lacks_certificate(ingress) {
        annotations.warnings.push(NO_CERTIFICATE.into());
    }

    let always = annotations.flag("force-ssl-redirect") == Some(true) || forbids_http || is_https_router;
    // Charts for ingress-nginx rely on its default. Traefik's and hactl's own is not to redirect.
    let redirects = annotations.flag("ssl-redirect").unwrap_or(ingress_class(ingress) == Some("nginx"));
    if always || redirects { Some(Filter::RequireHttps { always }) } else { None }
}

fn redirects(annotations: &mut Annotations<'_>) -> Vec<Filter> {
    let parse_status = |value: &str| match value.parse() {
        Ok(status @ 300..=308) => Ok(status),
        _ => Err(Expected("a status from 300 to 308")),
    };

    let mut filters = Vec::new();
    for (name, default) in [("temporal-redirect", 302), ("permanent-redirect", 301)] {
        if let Some(location) = annotations.parse(name, str::parse) {
            let status = annotations.parse(&format!("{name}-code"), parse_status).unwrap_or(default);
            filters.push(Filter::Redirect { from: None, location, status });
        }
    }
    if let Some(location) = annotations.parse("app-root", str::parse) {
        filters.push(Filter::Redirect { from: Some("/".into()), location, status: 302 });
    }
    filters
}

fn rewrite(annotations: &mut Annotations<'_>) -> Option<Filter> {
    let text = annotations.text("rewrite-target")?;
    // Without its rewrite, a route could expose other paths of the backend.
    let target = annotations.enforce("rewrite-target", str::parse::<Template>)?;
    if ["http://", "https://", "$scheme"].iter().any(|scheme| text.starts_with(scheme)) {
        return Some(Filter::Redirect { from: None, location: target, status: 302 });
    }
    Some(Filter::Rewrite { target })
}

fn limits(annotations: &mut Annotations<'_>) -> Vec<Filter> {
    let multiplier = annotations.number("limit-burst-multiplier").filter(|number| *number > 0);
    let mut limits = Vec::new();
    if let Some(count @ 1..) = annotations.number("limit-connections") {
        limits.push(Limit::Concurrency(count));
    }
    for (name, periods_per_minute) in [("limit-rpm", 1), ("limit-rps", 60)] {
        if let Some(count @ 1..) = annotations.number(name) {
            let burst = count.saturating_mul(multiplier.unwrap_or(BURST_MULTIPLIER));
            limits.push(Limit::Rate { per_minute: count.saturating_mul(periods_per_minute), burst });
        }
    }

    let exempt = annotations.parse("limit-allowlist", ranges).or_else(|| annotations.parse("limit-whitelist", ranges));
    let exempt = exempt.unwrap_or_default();
    limits.into_iter().map(|limit| Filter::Limit { limit, exempt: exempt.clone() }).collect()
}

fn cors(annotations: &mut Annotations<'_>) -> Option<Filter> {
    if !annotations.flag("enable-cors")? {
        return None;
    }

    let origins = annotations.text("cors-allow-origin").unwrap_or("*");
    Some(Filter::Cors(Cors {
        origins: list(origins).map(str::to_ascii_lowercase).collect(),
        methods: annotations.parse("cors-allow-methods", header_value).unwrap_or_else(|| CORS_METHODS.into()),
        headers: annotations.parse("cors-allow-headers", header_value).unwrap_or_else(|| CORS_HEADERS.into()),
        exposed_headers: annotations.parse("cors-expose-headers", header_value).unwrap_or_default(),
        credentials: annotations.flag("cors-allow-credentials").unwrap_or(true),
        max_age_s: annotations.number("cors-max-age").unwrap_or(CORS_MAX_AGE_S),
    }))
}

/// Parses a size in nginx's syntax to bytes.
fn size(value: &str) -> Result<u64, Expected> {
    let value = value.to_ascii_lowercase();
    let units = [("k", 1 << 10), ("m", 1 << 20), ("g", 1 << 30), ("", 1)];
    let in_unit = |(suffix, unit): (&str, u64)| value.strip_suffix(suffix)?.parse::<u64>().ok()?.checked_mul(unit);
    units.into_iter().find_map(in_unit).ok_or(Expected("a size such as 512k, 8m or 1g"))
}

/// Reads the protocol of the backends.
pub fn protocol(annotations: &mut Annotations<'_>) -> Option<Protocol> {
    annotations.text("backend-protocol")?;
    annotations.enforce("backend-protocol", |value| match value.to_ascii_uppercase().as_str() {
        "HTTP" => Ok(Protocol { tls: false, http2: false }),
        "HTTPS" => Ok(Protocol { tls: true, http2: false }),
        "GRPC" => Ok(Protocol { tls: false, http2: true }),
        "GRPCS" => Ok(Protocol { tls: true, http2: true }),
        _ => Err(Expected("HTTP, HTTPS, GRPC or GRPCS")),
    })
}

/// Reads the timeouts of the backends.
pub fn timeouts(annotations: &mut Annotations<'_>) -> Timeouts {
    let seconds = |value: &str| match value.trim_end_matches('s').parse() {
        Ok(seconds @ 1..) => Ok(seconds),
        _ => Err(Expected("a positive number of seconds")),
    };
    Timeouts {
        connect_s: annotations.parse("proxy-connect-timeout", seconds),
        read_s: annotations.parse("proxy-read-timeout", seconds),
        send_s: annotations.parse("proxy-send-timeout", seconds),
        ..Timeouts::default()
    }
}

/// Reads the cookie for session affinity.
pub fn affinity(annotations: &mut Annotations<'_>) -> Option<SessionCookie> {
    let only = |word: &'static str| move |value: &str| if value == word { Ok(()) } else { Err(Expected(word)) };
    annotations.parse("affinity", only("cookie"))?;
    annotations.parse("affinity-mode", only("persistent"));

    let mut attributes = Vec::new();
    let expires_s = annotations.number("session-cookie-expires");
    if let Some(seconds) = annotations.number("session-cookie-max-age").or(expires_s) {
        attributes.push(format!("Max-Age={seconds}"));
    }
    for (name, attribute) in [("session-cookie-domain", "Domain"), ("session-cookie-samesite", "SameSite")] {
        if let Some(value) = annotations.parse(name, token) {
            attributes.push(format!("{attribute}={value}"));
        }
    }
    if annotations.flag("session-cookie-secure") == Some(true) {
        attributes.push("Secure".into());
    }

    let name = annotations.parse("session-cookie-name", token).unwrap_or_else(|| "INGRESSCOOKIE".into());
    Some(SessionCookie { name, path: annotations.parse("session-cookie-path", header_value), attributes })
}
