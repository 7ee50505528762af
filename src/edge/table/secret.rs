//! The parsed Secrets of routes.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use ring::hmac;
use rpc::pb;
use rpc::pki::CertifiedKeyPem;
use rpc::tls::{Site, SiteError};

/// A certificate with its key, or users with their passwords.
pub struct Secret {
    /// The TLS configuration.
    pub site: Result<Site, SiteError>,
    /// The users by name.
    pub users: BTreeMap<String, Arc<User>>,
    /// The number of users whose hash has an unsupported format.
    pub unsupported_users: usize,
}

/// A user of basic authentication.
pub struct User {
    /// The hash of the password.
    pub hash: String,
    /// A tag of the password, once it has matched. Computing the hash for each request would take too long.
    pub verified: OnceLock<hmac::Tag>,
}

impl From<pb::RouteSecret> for Secret {
    fn from(pb::RouteSecret { certificate_pem, key_pem, passwords }: pb::RouteSecret) -> Self {
        let site = rpc::tls::web_server(&CertifiedKeyPem { certificate_pem, key_pem });
        let mut secret = Self { site, users: BTreeMap::new(), unsupported_users: 0 };
        for pb::PasswordHash { user, hash } in passwords {
            if routing::password::is_supported(&hash) {
                secret.users.entry(user).or_insert_with(|| Arc::new(User { hash, verified: OnceLock::new() }));
            } else {
                secret.unsupported_users += 1;
            }
        }
        secret
    }
}
