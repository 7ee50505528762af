//! Recognizes the annotations of other Ingress controllers, and which of them ask for a protection.
//!
//! It goes by words and not by whole names, so that a misspelled or a new annotation also closes its route.

/// The prefix of ingress-nginx's annotations.
pub const NGINX: &str = "nginx.ingress.kubernetes.io";

/// The prefixes of Ingress controllers. Their subdomains count too, such as `traefik.ingress.kubernetes.io`.
const DOMAINS: &[&str] = &[
    "ingress.kubernetes.io",
    "apisix.apache.org",
    "bunkerweb.io",
    "f5.com",
    "getambassador.io",
    "haproxy-ingress.github.io",
    "haproxy.com",
    "haproxy.org",
    "higress.io",
    "ingress.appscode.com",
    "ingress.bluemix.net",
    "ingress.cilium.io",
    "ingress.citrix.com",
    "ingress.pomerium.io",
    "konghq.com",
    "networking.gke.io",
    "ngrok.com",
    "nginx.com",
    "nginx.org",
    "projectcontour.io",
    "router.openshift.io",
    "traefik.io",
    "zalando.org",
];

/// Parts of the names of protections, and of free-form configuration that may contain one. They have no separators.
const PROTECTIONS: &[&[&str]] = &[
    // Authentication.
    &["auth", "jwt", "oidc", "saml", "apikey", "csrf"],
    // Addresses.
    &[
        "allowlist",
        "whitelist",
        "denylist",
        "blacklist",
        "blocklist",
        "sourcerange",
        "cidr",
        "securitygroup",
        "private",
    ],
    // Certificates of clients and backends.
    &["clientca", "clientcert", "clientcrt", "mtls", "tlsoptions", "passthrough", "verify", "serverca", "sslsecret"],
    // Web application firewalls.
    &["modsecurity", "owasp", "waf", "appprotect", "blockmethods", "blockuseragents", "blockreferers"],
    // Free-form configuration.
    &["snippet", "middleware", "plugin", "policy", "policies", "skipper", "conditions", "routeacl", "modules"],
    &["configbackend", "configfrontend", "backendconfig"],
];

/// Parts of names that contain one of [`PROTECTIONS`] but protect nothing.
const EXCEPTIONS: &[&str] = &[
    "authcache",
    "authkeepalive",
    "authrealm",
    "authalwayssetcookie",
    "enableglobalauth",
    "limitallowlist",
    "limitwhitelist",
    "referrerpolicy",
    "contentsecuritypolicy",
    "sslpolicy",
    "sslverifydepth",
    "skipverify",
    "transactionid",
    "unauthenticated",
];

/// What an annotation does in its own controller.
#[derive(Debug, PartialEq, Eq)]
pub enum Effect {
    /// It may decide who reaches the backend.
    Protection,
    /// Anything else.
    Other,
}

/// What an annotation of Traefik says about the schemes of its route.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Schemes {
    /// It does not exclude plain HTTP.
    Any,
    /// It excludes plain HTTP.
    Https,
    /// It excludes plain HTTP, and asks Traefik to obtain a certificate.
    HttpsWithAcme,
}

/// Returns the prefix of an annotation, and its name in lower case and without separators.
fn split(key: &str) -> Option<(&str, String)> {
    // Traefik 1 also had names without a slash.
    let (prefix, name) = key.split_once('/').or_else(|| Some(("traefik.io", key.strip_prefix("traefik.")?)))?;
    Some((prefix, name.replace(['-', '_', '.'], "").to_ascii_lowercase()))
}

/// Returns `None` if a list has none of Traefik's public entry points.
fn entry_points(list: &str) -> Option<Schemes> {
    let has_any = |names: [&str; 2]| list.split(',').any(|entry| names.contains(&entry.trim()));
    if has_any(["web", "http"]) {
        return Some(Schemes::Any);
    }
    if has_any(["websecure", "https"]) { Some(Schemes::Https) } else { None }
}

/// Reads one of Traefik's annotations for entry points and TLS. Returns `None` for what is left to [`effect`].
pub fn schemes(key: &str, value: &str) -> Option<Schemes> {
    let (prefix, name) = split(key)?;
    if !matches!(prefix, "traefik.ingress.kubernetes.io" | "traefik.io") {
        return None;
    }

    let value = value.to_ascii_lowercase();
    match name.as_str() {
        "routerentrypoints" | "frontendentrypoints" => entry_points(&value),
        "routertls" if value == "false" => Some(Schemes::Any),
        // A router with any TLS setting ignores plain requests on all of its entry points.
        "routertls" => Some(Schemes::Https),
        _ if name == "routertlscertresolver" || name.starts_with("routertlsdomains") => Some(Schemes::HttpsWithAcme),
        _ => None,
    }
}

/// Classifies an annotation. Returns `None` if it does not belong to an Ingress controller.
pub fn effect(key: &str, value: &str) -> Option<Effect> {
    let (prefix, name) = split(key)?;
    let is_within =
        |domain: &str| prefix.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
    if !DOMAINS.iter().copied().any(is_within) {
        return None;
    }

    let value = value.to_ascii_lowercase();
    let is_off = matches!(value.as_str(), "" | "false" | "off" | "none");
    let has_any = |parts: &[&str]| parts.iter().any(|part| name.contains(part));
    let is_protection = match name.as_str() {
        _ if is_off || has_any(EXCEPTIONS) => false,
        "scheme" => value == "internal",
        // Another entry point of Traefik is usually one that only an internal network reaches.
        "routerentrypoints" | "frontendentrypoints" => entry_points(&value).is_none(),
        // Pomerium admits only those whom an annotation allows.
        _ if prefix == "ingress.pomerium.io" && name.starts_with("allow") => true,
        _ => PROTECTIONS.iter().copied().any(has_any),
    };
    Some(if is_protection { Effect::Protection } else { Effect::Other })
}
