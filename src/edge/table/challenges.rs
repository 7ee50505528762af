//! The pending ACME challenges, and the certificate with which a host that has none serves them over TLS.

use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;
use rpc::tls::Site;

use super::ACME_CHALLENGES;

/// The lifetime of the placeholder, from 1970. No client can verify it anyway.
const PLACEHOLDER_LIFETIME: Duration = Duration::from_secs(200 * 365 * 24 * 3600);

/// The challenges of all hosts.
#[derive(Clone, Default)]
pub struct Challenges {
    /// The key authorizations by `HOST/TOKEN`.
    responses: OrdMap<String, Arc<str>>,
    placeholder: Option<Site>,
}

impl Challenges {
    /// Adds the challenge `HOST/TOKEN`.
    ///
    /// # Errors
    /// Fails if the placeholder cannot be created. The challenge is added nevertheless.
    pub fn insert(&mut self, name: &str, key_authorization: &str) -> Result<(), Box<dyn std::error::Error>> {
        self.responses.insert(name.into(), key_authorization.into());
        if self.placeholder.is_none() {
            let credential = rpc::pki::authority::self_signed_server("acme.invalid", PLACEHOLDER_LIFETIME, 0)?;
            let mut site = rpc::tls::web_server(&credential)?;
            // With HTTP/1.1, a response can close the connection.
            Arc::make_mut(&mut site.config).alpn_protocols.clear();
            self.placeholder = Some(site);
        }
        Ok(())
    }

    /// Removes the challenge `HOST/TOKEN`.
    pub fn remove(&mut self, name: &str) {
        self.responses.remove(name);
    }

    /// Returns the key authorization of the challenge at this URL.
    pub fn response(&self, host: &str, path: &str) -> Option<&Arc<str>> {
        let token = path.strip_prefix(ACME_CHALLENGES)?;
        self.responses.get(&format!("{host}/{token}"))
    }

    /// Returns a self-signed certificate if `host` has a challenge.
    pub fn placeholder(&self, host: &str) -> Option<&Site> {
        let prefix = format!("{host}/");
        let (name, _) = self.responses.get_next(&prefix)?;
        if name.starts_with(&prefix) { self.placeholder.as_ref() } else { None }
    }
}
