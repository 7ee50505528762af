//! Decides which proxy, if any, a destination is reached through. The upstream counterpart is `golang.org/x/net/http/httpproxy`.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};

use base64::Engine;
use http::{HeaderValue, Uri};
use ipnet::IpNet;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// The IPv6 addresses of AWS's metadata and container credential services. The IPv4 ones of all clouds are link-local.
const AWS_METADATA: [Ipv6Addr; 2] =
    [Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254), Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x23)];

/// A proxy setting that cannot be parsed. It names the setting but not its value, which may hold a password.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} is not a valid proxy URL; write [http|https|socks5://][USER:PASSWORD@]HOST[:PORT]")]
pub struct InvalidProxyUrl(&'static str);

/// The protocol that is spoken to a proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HttpProxyScheme {
    /// An HTTP proxy that is reached without TLS.
    Http,
    /// An HTTP proxy that is reached over TLS.
    Https,
    /// A SOCKS5 proxy, which also resolves the destination's name.
    Socks5,
}

/// An HTTP or SOCKS5 proxy server for outgoing connections. `Display` and `Debug` omit the credentials.
#[derive(Clone, PartialEq, Eq)]
pub struct HttpProxyServer {
    /// The protocol that is used to talk to the proxy.
    pub scheme: HttpProxyScheme,
    /// The proxy's host name or IP address. An IPv6 address has brackets.
    pub host: String,
    /// The proxy's TCP port.
    pub port: u16,
    /// The user name and the password, decoded.
    pub credentials: Option<(String, String)>,
}

impl HttpProxyServer {
    /// Parses a proxy URL. A missing scheme means `http`.
    ///
    /// # Errors
    /// The error names `setting` when the URL is malformed or has an unknown scheme.
    pub fn parse(url: &str, setting: &'static str) -> Result<Self, InvalidProxyUrl> {
        let (scheme, rest) = url.trim().split_once("://").unwrap_or(("http", url.trim()));
        let (scheme, default_port) = match scheme.to_ascii_lowercase().as_str() {
            "http" => (HttpProxyScheme::Http, 80),
            "https" => (HttpProxyScheme::Https, 443),
            "socks5" | "socks5h" => (HttpProxyScheme::Socks5, 1080),
            _ => return Err(InvalidProxyUrl(setting)),
        };
        let (userinfo, rest) = rest.rsplit_once('@').map_or((None, rest), |(userinfo, rest)| (Some(userinfo), rest));
        let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let credentials = userinfo.map(|userinfo| {
            let (user, password) = userinfo.split_once(':').unwrap_or((userinfo, ""));
            (decode(user), decode(password))
        });
        let authority = rest.split('/').next().unwrap_or_default();
        let authority: http::uri::Authority = authority.parse().map_err(|_| InvalidProxyUrl(setting))?;
        let port = match authority.as_str().strip_prefix(authority.host()) {
            Some("" | ":") => default_port,
            _ => authority.port_u16().ok_or(InvalidProxyUrl(setting))?,
        };
        if authority.host().is_empty() {
            return Err(InvalidProxyUrl(setting));
        }
        Ok(Self { scheme, host: authority.host().to_owned(), port, credentials })
    }

    /// Returns the URL including the credentials, for libraries that dial by themselves. It must not be logged.
    pub fn url_with_credentials(&self) -> String {
        let url = self.to_string();
        let Some((user, password)) = &self.credentials else { return url };
        let [user, password] = [user, password].map(|text| utf8_percent_encode(text, NON_ALPHANUMERIC));
        url.replacen("://", &format!("://{user}:{password}@"), 1)
    }

    /// Returns the value of the `Proxy-Authorization` header, if there are credentials.
    pub fn authorization(&self) -> Option<HeaderValue> {
        let (user, password) = self.credentials.as_ref()?;
        let encoded = base64::engine::general_purpose::STANDARD.encode(format!("{user}:{password}"));
        let mut value = HeaderValue::from_str(&format!("Basic {encoded}")).ok()?;
        value.set_sensitive(true);
        Some(value)
    }
}

impl fmt::Display for HttpProxyServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = match self.scheme {
            HttpProxyScheme::Http => "http",
            HttpProxyScheme::Https => "https",
            HttpProxyScheme::Socks5 => "socks5",
        };
        write!(f, "{scheme}://{}:{}", self.host, self.port)
    }
}

impl fmt::Debug for HttpProxyServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The proxies for each scheme and the destinations that are exempt. The default uses no proxy.
#[derive(Clone, Debug, Default)]
pub struct HttpProxyRules {
    /// A malformed URL is an error only for a destination that needs it.
    https: Option<Result<HttpProxyServer, InvalidProxyUrl>>,
    http: Option<Result<HttpProxyServer, InvalidProxyUrl>>,
    /// `None` means that there are no exemptions, not even for loopback.
    no_proxy: Option<String>,
}

impl HttpProxyRules {
    /// Reads the process's environment. The upper-case name of a variable wins over the lower-case one.
    pub fn from_env() -> Self {
        Self::from_variables(|name| std::env::var(name).ok())
    }

    /// Reads the variables from `lookup`.
    pub fn from_variables(lookup: impl Fn(&str) -> Option<String>) -> Self {
        let variable = |name: &str| {
            let set = |name: &str| lookup(name).filter(|value| !value.trim().is_empty());
            set(name).or_else(|| set(&name.to_ascii_lowercase()))
        };
        let proxy = |name: &'static str| variable(name).map(|url| HttpProxyServer::parse(&url, name));
        Self {
            https: proxy("HTTPS_PROXY"),
            http: proxy("HTTP_PROXY"),
            no_proxy: Some(variable("NO_PROXY").unwrap_or_default().to_ascii_lowercase()),
        }
    }

    /// Sends everything through `proxy`, as a kubeconfig's `proxy-url` does.
    pub fn always(proxy: HttpProxyServer) -> Self {
        Self { https: Some(Ok(proxy.clone())), http: Some(Ok(proxy)), no_proxy: None }
    }

    /// Returns the proxy for `destination`, or `None` for a direct connection.
    ///
    /// # Errors
    /// When the variable that applies is malformed.
    pub fn proxy_for(&self, destination: &Uri) -> Result<Option<&HttpProxyServer>, InvalidProxyUrl> {
        let configured = if is_plain(destination) { &self.http } else { &self.https };
        let Some(proxy) = configured.as_ref().filter(|_| !self.exempts(destination)) else { return Ok(None) };
        proxy.as_ref().map(Some).map_err(Clone::clone)
    }

    /// Returns the proxy for HTTPS destinations that are not exempt, for libraries that evaluate [`Self::no_proxy`] by
    /// themselves.
    ///
    /// # Errors
    /// When the variable is malformed.
    pub fn https_proxy(&self) -> Result<Option<HttpProxyServer>, InvalidProxyUrl> {
        self.https.clone().transpose()
    }

    /// Returns the comma-separated exemptions.
    pub fn no_proxy(&self) -> &str {
        self.no_proxy.as_deref().unwrap_or_default()
    }

    pub(super) fn has_exemptions(&self) -> bool {
        self.no_proxy.is_some()
    }

    fn exempts(&self, destination: &Uri) -> bool {
        let Some(no_proxy) = &self.no_proxy else { return false };
        let host = destination.host().unwrap_or_default().trim_matches(['[', ']']).to_ascii_lowercase();
        is_local(&host) || no_proxy.split(',').any(|entry| entry_matches(entry.trim(), &host, port_of(destination)))
    }
}

/// Tells whether the destination is reached without TLS.
pub(super) fn is_plain(destination: &Uri) -> bool {
    destination.scheme_str() == Some("http")
}

pub(super) fn port_of(destination: &Uri) -> u16 {
    destination.port_u16().unwrap_or(if is_plain(destination) { 80 } else { 443 })
}

/// Tells whether `host` is this machine or its metadata service. A proxy would reach its own instead.
fn is_local(host: &str) -> bool {
    match host.parse::<IpAddr>().map(|address| address.to_canonical()) {
        Ok(IpAddr::V4(address)) => address.is_loopback() || address.is_link_local(),
        Ok(IpAddr::V6(address)) => address.is_loopback() || AWS_METADATA.contains(&address),
        Err(_) => matches!(host, "localhost" | "metadata.google.internal"),
    }
}

/// Tells whether one entry of `NO_PROXY` covers the destination. A malformed entry covers nothing.
fn entry_matches(entry: &str, host: &str, port: u16) -> bool {
    if entry == "*" {
        return true;
    }
    let address = host.parse::<IpAddr>().ok();
    if let Ok(network) = entry.parse::<IpNet>() {
        return address.is_some_and(|address| network.contains(&address));
    }
    let name = match entry.rsplit_once(':') {
        // A bare IPv6 address has colons but no port.
        Some((name, wanted)) if !name.contains(':') || name.ends_with(']') => {
            if !wanted.is_empty() && wanted.parse::<u16>().ok() != Some(port) {
                return false;
            }
            name
        }
        _ => entry,
    };
    if let Ok(wanted) = name.trim_matches(['[', ']']).parse::<IpAddr>() {
        return address == Some(wanted);
    }
    if name.is_empty() || address.is_some() {
        return false;
    }
    match name.strip_prefix("*.").or(name.strip_prefix('.')) {
        Some(domain) => is_subdomain(host, domain),
        None => host == name || is_subdomain(host, name),
    }
}

fn is_subdomain(host: &str, domain: &str) -> bool {
    host.strip_suffix(domain).is_some_and(|prefix| prefix.ends_with('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(variables: &[(&str, &str)], destination: &str) -> Result<Option<String>, InvalidProxyUrl> {
        let lookup = |name: &str| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned());
        let rules = HttpProxyRules::from_variables(lookup);
        Ok(rules.proxy_for(&destination.parse().expect(destination))?.map(ToString::to_string))
    }

    #[test]
    fn no_proxy_follows_the_rules_of_go() {
        for (no_proxy, destination, is_direct) in [
            ("", "https://api.example.com", false),
            ("*", "https://10.0.0.1:6443", true),
            ("a.org, ,*,", "https://api.example.com", true),
            ("example.com", "https://example.com", true),
            ("EXAMPLE.com", "https://API.example.com", true),
            ("example.com", "https://badexample.com", false),
            (".example.com", "https://example.com", false),
            (".example.com", "https://api.example.com", true),
            ("*.example.com", "https://api.example.com", true),
            ("example.com:443", "https://example.com", true),
            ("example.com:443", "https://example.com:6443", false),
            ("10.0.0.0/8", "https://10.1.2.3:6443", true),
            ("10.0.0.0/8", "https://11.1.2.3:6443", false),
            ("10.0.0.1", "https://10.0.0.1:6443", true),
            ("10.0.0.1", "https://10.0.0.11:6443", false),
            ("10.0.0.1:6443", "https://10.0.0.1:6443", true),
            ("10.0.0.1:443", "https://10.0.0.1:6443", false),
            (".0.1", "https://10.0.0.1", false),
            ("2001:db8::1", "https://[2001:db8::1]:6443", true),
            ("[2001:db8::1]:6443", "https://[2001:db8::1]:6443", true),
            ("2001:db8::/32", "https://[2001:db8::1]", true),
            ("<local>,10.*,:,10.0.0.1", "https://10.0.0.1", true),
            ("", "https://localhost:6443", true),
            ("", "https://127.0.0.2:6443", true),
            ("", "https://[::1]:6443", true),
            ("", "http://169.254.169.254/latest", true),
        ] {
            let variables = [("HTTPS_PROXY", "p:1"), ("HTTP_PROXY", "p:1"), ("no_proxy", no_proxy)];
            assert_eq!(
                chosen(&variables, destination).expect("valid").is_none(),
                is_direct,
                "{no_proxy} {destination}"
            );
        }
    }

    #[test]
    fn the_scheme_selects_the_variable() {
        let variables =
            [("HTTPS_PROXY", ""), ("https_proxy", "a:1"), ("HTTP_PROXY", "https://b/"), ("http_proxy", "c")];
        assert_eq!(chosen(&variables, "https://x"), Ok(Some("http://a:1".into())));
        assert_eq!(chosen(&variables, "http://x"), Ok(Some("https://b:443".into())));
        assert_eq!(chosen(&[("HTTP_PROXY", "a:1")], "https://x"), Ok(None));
    }

    #[test]
    fn a_malformed_proxy_is_an_error_only_where_it_applies() {
        for url in ["ftp://user:secret@a", "http://user:secret@a:port", "user:secret@", "a b"] {
            let error = chosen(&[("HTTPS_PROXY", url)], "https://x").expect_err(url).to_string();
            assert!(error.contains("HTTPS_PROXY") && !error.contains("secret"), "{error}");
            assert_eq!(chosen(&[("HTTPS_PROXY", url), ("NO_PROXY", "x")], "https://x"), Ok(None));
        }
    }

    #[test]
    fn credentials_are_decoded_and_never_displayed() {
        let proxy = HttpProxyServer::parse("http://me:p%40ss@w:rd@[::1]:3128", "test").expect("valid");
        assert_eq!(proxy.credentials, Some(("me".into(), "p@ss@w:rd".into())));
        assert_eq!(format!("{proxy} {proxy:?}"), "http://[::1]:3128 http://[::1]:3128");
        assert_eq!(HttpProxyServer::parse(&proxy.url_with_credentials(), "test"), Ok(proxy));
    }
}
