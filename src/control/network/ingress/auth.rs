//! Translates ingress-nginx's annotations for address lists and authentication. A mistake in one closes the route.

use routing::template::{Part, Template};
use routing::{ExternalAuth, Filter};
use state::State;

use super::annotations::{Annotations, Expected, header_value, list, ranges, token};
use super::reachability::{self, AuthUrl};

const MAX_RESPONSE_HEADERS: usize = 32;
/// The headers that frame or route a request, which an authentication server may not replace.
const FRAMING_HEADERS: [&str; 6] = ["connection", "content-length", "host", "te", "transfer-encoding", "upgrade"];

/// Returns the filters that decide who may reach an Ingress of `namespace`.
pub fn read(state: &State, namespace: &str, annotations: &mut Annotations<'_>) -> Vec<Filter> {
    let mut authentication = Vec::from_iter(basic(namespace, annotations));
    authentication.extend(external(state, namespace, annotations));
    let any_suffices = annotations.parse("satisfy", |value| match value {
        "any" | "all" => Ok(value == "any"),
        _ => Err(Expected("any or all")),
    });

    let mut filters = Vec::new();
    if let Some(ranges) = annotations.enforce("denylist-source-range", ranges).filter(|ranges| !ranges.is_empty()) {
        filters.push(Filter::Deny { ranges });
    }
    for name in ["allowlist-source-range", "whitelist-source-range"] {
        let Some(ranges) = annotations.enforce(name, ranges) else { continue };
        let has_all = |is_ipv4| ranges.iter().any(|range| range.prefix_len() == 0 && range.addr().is_ipv4() == is_ipv4);
        // cert-manager gives its challenges a list that allows everyone.
        let allows_everyone = has_all(true) && has_all(false);
        if ranges.is_empty() {
            annotations.close(name, "it is empty");
        } else if any_suffices == Some(true) && !authentication.is_empty() {
            filters.push(Filter::SkipAuth { ranges });
        } else if !allows_everyone {
            filters.push(Filter::Allow { ranges });
        }
    }
    filters.extend(authentication);
    filters
}

fn basic(namespace: &str, annotations: &mut Annotations<'_>) -> Option<Filter> {
    let kind = annotations.text("auth-type")?;
    let reference = annotations.text("auth-secret").unwrap_or_default();
    let realm = annotations.parse("auth-realm", header_value).unwrap_or_default();
    // The keys of the Secret tell its type.
    annotations.text("auth-secret-type");

    if kind != "basic" {
        annotations.close("auth-type", Expected("basic"));
    }
    let (owner, secret) = reference.split_once('/').unwrap_or((namespace, reference));
    if owner != namespace || !objects::names::subdomain(secret).is_empty() {
        annotations.close("auth-secret", Expected("the name of a Secret in the namespace of the Ingress"));
    }
    Some(Filter::BasicAuth { secret: secret.into(), realm })
}

fn external(state: &State, namespace: &str, annotations: &mut Annotations<'_>) -> Option<Filter> {
    let url = annotations.enforce("auth-url", AuthUrl::parse);
    // Without a URL the other annotations stay unread, which closes the route.
    annotations.text("auth-url")?;
    let method = annotations.enforce("auth-method", |value| match value {
        "GET" | "HEAD" | "POST" | "PUT" | "PATCH" | "DELETE" | "OPTIONS" => Ok(value),
        _ => Err(Expected("a method such as GET")),
    });
    let redirect = annotations.parse("auth-request-redirect", str::parse);
    let response_headers = annotations.enforce("auth-response-headers", header_names).unwrap_or_default();
    let sign_in = sign_in(annotations);

    let url = url?;
    let server = reachability::server(state, namespace, &url).map_err(|error| annotations.close("auth-url", error));
    Some(Filter::ExternalAuth(ExternalAuth {
        server: server.ok()?,
        tls: url.tls,
        host: url.host,
        port: url.port,
        target: url.target,
        method: method.unwrap_or("GET").into(),
        redirect: redirect.unwrap_or_else(|| Template(vec![Part::Target])),
        sign_in,
        response_headers,
    }))
}

fn header_names(value: &str) -> Result<Vec<String>, Expected> {
    let names = list(&value.to_ascii_lowercase()).map(token).collect::<Result<Vec<_>, _>>()?;
    if names.len() > MAX_RESPONSE_HEADERS || names.iter().any(|name| FRAMING_HEADERS.contains(&name.as_str())) {
        return Err(Expected("at most 32 header names, without Host and the headers that frame a request"));
    }
    Ok(names)
}

/// Returns the sign-in URL, with a parameter that leads back to the requested page.
fn sign_in(annotations: &mut Annotations<'_>) -> Option<Template> {
    let parameter = annotations.parse("auth-signin-redirect-param", token).unwrap_or_else(|| "rd".into());
    annotations.parse("auth-signin", |url| {
        if url.split(['?', '&']).skip(1).any(|pair| pair.starts_with(&format!("{parameter}="))) {
            return url.parse();
        }
        let separator = if url.contains('?') { '&' } else { '?' };
        format!("{url}{separator}{parameter}=$scheme://$http_host$escaped_request_uri").parse()
    })
}
