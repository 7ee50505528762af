//! Compiles the Secrets that Ingresses and Gateways name. No other Secret enters the feed.

use std::collections::{BTreeMap, BTreeSet};

use control::context::SecretEncryptor;
use control::object::{encryption, quarantine, record};
use parking_lot::Mutex;
use prost::Message as _;
use rpc::pb;
use rpc::pb::feed_item::Item;
use rpc::pki::{self, CertifiedKeyPem};
use state::{Key, Record, Revision, State};

use super::{FeedCompiler, byte_charge, item_key};
use crate::network::items;

/// The names of a certificate with more than these are not kept. No automatic one has more.
const MAX_NAMES: usize = 100;

/// Remembers which TLS Secrets the edge can use. Checking a key takes milliseconds, and a Gateway is compiled again
/// whenever its status is written.
#[derive(Default)]
pub struct SecretChecks(Mutex<BTreeMap<Key, (Revision, bool)>>);

impl SecretChecks {
    /// Returns whether the Secret `key` has a certificate and its private key.
    pub fn is_valid(&self, state: &State, key: &Key, encryptor: Option<&dyn SecretEncryptor>) -> bool {
        let Some(secret) = state.get(key).filter(|secret| !quarantine::contains(secret)) else { return false };
        let mut checked = self.0.lock();
        if let Some(&(revision, is_valid)) = checked.get(key)
            && revision == secret.revision
        {
            return is_valid;
        }

        let _scope = quarantine::suspect(secret).enter();
        let Some(pb::RouteSecret { certificate_pem, key_pem, .. }) = read(key, secret, encryptor) else { return false };
        let is_valid = rpc::tls::web_server(&CertifiedKeyPem { certificate_pem, key_pem }).is_ok();
        checked.insert(key.clone(), (secret.revision, is_valid));
        is_valid
    }

    /// Forgets the Secrets that no longer exist.
    pub fn prune(&mut self, state: &State) {
        self.0.get_mut().retain(|key, _| state.get(key).is_some());
    }
}

fn read(key: &Key, secret: &Record, encryptor: Option<&dyn SecretEncryptor>) -> Option<pb::RouteSecret> {
    let decrypted = encryption::decrypt_record(secret, encryptor)
        .inspect_err(|reason| tracing::error!(%key, %reason, "failed to decrypt the Secret of an Ingress or Gateway"))
        .ok()?;
    Some(items::secret(&record::parse(&decrypted).ok()?))
}

impl FeedCompiler {
    /// Replaces the Secrets that the nodes need for the object `user`.
    pub(super) fn set_secrets(&mut self, state: &State, user: &Key, secrets: BTreeSet<Key>) {
        for secret in self.secrets.set(user, secrets) {
            if self.secrets.users(&secret).all(|other| other == user) {
                self.compile(state, &secret);
            }
        }
    }

    pub(super) fn compile_secret(&mut self, key: &Key, current: Option<&Record>) {
        if current.is_none() {
            self.secret_checks.0.get_mut().remove(key);
        }

        let current = current.filter(|_| self.secrets.count(key) > 0);
        let item = current.and_then(|secret| read(key, secret, self.encryptor.as_deref()));
        let charge = current.zip(item.as_ref()).map(|(current, item)| byte_charge(current, item.encoded_len()));
        let is_admitted = self.admit(key, charge);
        let item = item.filter(|_| is_admitted);

        // A Secret may hold only passwords. The nodes report a malformed certificate.
        match item.as_ref().and_then(|item| pki::expiry(&item.certificate_pem, "tls.crt").ok()) {
            Some(validity) => self.results.expiries.insert(key.clone(), validity),
            None => self.results.expiries.remove(key),
        };
        let names = item.as_ref().and_then(|item| pki::inspect::server_names(&item.certificate_pem, "tls.crt").ok());
        match names.filter(|names| names.len() <= MAX_NAMES) {
            Some(names) => self.results.names.insert(key.clone(), names.iter().map(|one| one.to_lowercase()).collect()),
            None => self.results.names.remove(key),
        };
        self.items.set(&item_key("secret", key), item.map(Item::Secret));
    }
}
