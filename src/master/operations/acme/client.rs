//! The requests to the certificate authority, and the account that signs them.
//!
//! Each step opens its own [`Session`], so a changed directory or a replaced account needs no invalidation.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use instant_acme::{
    Account, AuthorizationStatus, CertificateIdentifier, ChallengeStatus, ChallengeType, Error, Identifier, NewAccount,
    NewOrder, Order,
};
use rpc::pki::inspect;
use rpc::web;
use tokio::sync::Mutex;

use super::plan::StepError;
use super::secret::Certificate;
use super::store::Store;
use super::transport::{self, ResponseHead, Transport};
use crate::config::AcmeConfig;
use crate::storage::acme;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_TOKEN_BYTES: usize = 128;

/// A client of one ACME directory.
pub struct Client {
    config: AcmeConfig,
    http: Arc<web::Client>,
    store: Store,
    /// An account that could not be stored yet. The lock also keeps concurrent orders from registering several.
    unsaved: Mutex<Option<acme::Account>>,
}

impl Client {
    /// Creates a client. The account is registered when it is first needed.
    pub fn new(config: AcmeConfig, store: Store) -> Self {
        let https_only = config.directory.starts_with("https://");
        let http = Arc::new(web::Client::new(web::Config { https_only, ..web::Config::new(REQUEST_TIMEOUT) }));
        Self { config, http, store, unsaved: Mutex::default() }
    }

    /// Reads the directory and returns a session for an order of `hosts`.
    ///
    /// # Errors
    /// Always [`StepError::Unavailable`], because no order is at fault.
    pub async fn connect(&self, hosts: &BTreeSet<String>) -> Result<Session, StepError> {
        let transport = Transport::new(self.http.clone());
        let stored = self.account(&transport).await?;
        let key = BASE64_STANDARD.decode(&stored.key).map_err(|_| StepError::unavailable("the account is damaged"))?;
        let builder = Account::builder_with_http(Box::new(transport.clone()));
        let account = builder.from_parts(stored.url.clone(), key.into(), self.config.directory.clone()).await;
        let account = account.map_err(|error| connect_error(&transport, error))?;

        if stored.email != self.config.email {
            self.update_email(&account, stored).await?;
        }
        Ok(Session { account, transport, hosts: hosts.clone() })
    }

    /// Deletes the account of `session`, unless it has been replaced already.
    pub async fn forget_account(&self, session: &Session) -> Result<(), StepError> {
        let _exclusive = self.unsaved.lock().await;
        if self.store.account().await?.is_some_and(|stored| stored.url == session.account.id()) {
            self.store.set_account(None).await?;
        }
        Ok(())
    }

    fn contact(&self) -> Option<String> {
        self.config.email.as_ref().map(|email| format!("mailto:{email}"))
    }

    async fn account(&self, transport: &Transport) -> Result<acme::Account, StepError> {
        let mut unsaved = self.unsaved.lock().await;
        let account = match self.store.account().await? {
            Some(stored) => stored,
            None => {
                let account = match unsaved.take() {
                    Some(account) => account,
                    None => self.register(transport).await?,
                };
                *unsaved = Some(account.clone());
                self.store.set_account(Some(account.clone())).await?;
                account
            }
        };
        *unsaved = None;
        Ok(account)
    }

    async fn register(&self, transport: &Transport) -> Result<acme::Account, StepError> {
        let contact = self.contact();
        let contact = contact.as_deref();
        let new =
            NewAccount { contact: contact.as_slice(), terms_of_service_agreed: true, only_return_existing: false };
        let builder = Account::builder_with_http(Box::new(transport.clone()));
        let created = builder.create(&new, self.config.directory.clone(), None).await;
        let (account, credentials) = created.map_err(|error| connect_error(transport, error))?;

        tracing::info!("registered an ACME account");
        let key = BASE64_STANDARD.encode(credentials.private_key().secret_pkcs8_der());
        Ok(acme::Account { url: account.id().into(), key, email: self.config.email.clone() })
    }

    /// An address that the authority rejects must not stop renewals, so that is only logged.
    async fn update_email(&self, account: &Account, stored: acme::Account) -> Result<(), StepError> {
        match account.update_contacts(self.contact().as_deref().as_slice()).await {
            Ok(()) => {
                let _exclusive = self.unsaved.lock().await;
                self.store.set_account(Some(acme::Account { email: self.config.email.clone(), ..stored })).await?;
            }
            Err(error) => tracing::warn!(%error, "failed to send acme-email to the CA"),
        }
        Ok(())
    }
}

fn connect_error(transport: &Transport, error: Error) -> StepError {
    match transport.last().classify(error, &BTreeSet::new()) {
        error @ StepError::Unavailable { .. } => error,
        error => StepError::unavailable(format!("the cluster's ACME settings do not work: {error}")),
    }
}

/// The authorizations of an order that are not valid.
#[derive(Default)]
pub struct Authorizations {
    /// The key authorization of each host that is not decided yet.
    pub pending: BTreeMap<String, String>,
    /// The reason for each host that has failed.
    pub failed: BTreeMap<String, String>,
}

/// A sequence of requests about one certificate.
pub struct Session {
    account: Account,
    transport: Transport,
    hosts: BTreeSet<String>,
}

impl Session {
    /// Returns the head of the last response.
    pub fn last(&self) -> ResponseHead {
        self.transport.last()
    }

    fn error(&self, error: Error) -> StepError {
        self.last().classify(error, &self.hosts)
    }

    /// Returns the suggested renewal window in Unix seconds, or `None` if the authority has no ARI (RFC 9773).
    pub async fn renewal_window(&self, certificate: &Certificate) -> Result<Option<Range<i64>>, StepError> {
        let Some(id) = identifier(certificate) else { return Ok(None) };
        let window = match self.account.renewal_info(&id).await {
            Ok((info, _)) => info.suggested_window,
            Err(Error::Unsupported(_)) => return Ok(None),
            Err(error) => return Err(self.error(error)),
        };
        Ok(Some(window.start.unix_timestamp()..window.end.unix_timestamp()))
    }

    /// Places the order, and returns its URL.
    pub async fn place(&self, replaces: Option<&Certificate>) -> Result<String, StepError> {
        let identifiers = Vec::from_iter(self.hosts.iter().cloned().map(Identifier::Dns));
        if let Some(id) = replaces.and_then(identifier) {
            // Authorities reject `replaces` in many ways: after a failed order, or for another account's certificate.
            match self.account.new_order(&NewOrder::new(&identifiers).replaces(id)).await {
                Ok(order) => return Ok(order.url().into()),
                Err(Error::Unsupported(_)) => {}
                // The crate fails if the order does not repeat the field.
                Err(Error::Other(_)) if self.last().is_success() => {}
                Err(error) => match self.error(error) {
                    StepError::Rejected(reason) => tracing::info!(reason, "placing the ACME order without `replaces`"),
                    error => return Err(error),
                },
            }
        }

        let order = self.account.new_order(&NewOrder::new(&identifiers)).await.map_err(|error| self.error(error))?;
        Ok(order.url().into())
    }

    /// Fetches an order.
    pub async fn order(&self, url: &str) -> Result<Order, StepError> {
        self.account.order(url.into()).await.map_err(|error| self.error(error))
    }

    /// Fetches the authorizations of an order.
    pub async fn authorizations(&self, order: &mut Order) -> Result<Authorizations, StepError> {
        let mut found = Authorizations::default();
        let mut all = order.authorizations();
        while let Some(authorization) = all.next().await {
            let mut authorization = authorization.map_err(|error| self.error(error))?;
            let status = authorization.status;
            if status == AuthorizationStatus::Valid {
                continue;
            }
            let host = authorization.identifier().to_string();
            if !self.hosts.contains(&host) {
                return Err(StepError::Rejected(format!("the CA asks to validate {host}, which was not ordered")));
            }

            let problem = authorization.challenges.iter().find_map(|challenge| challenge.error.as_ref());
            if let Some(problem) = problem {
                found.failed.insert(host, transport::describe(problem));
            } else if status != AuthorizationStatus::Pending {
                found.failed.insert(host, format!("its authorization is {status:?}"));
            } else if let Some(http) = authorization.challenge(ChallengeType::Http01).filter(|one| is_token(&one.token))
            {
                found.pending.insert(host, http.key_authorization().as_str().into());
            } else {
                found.failed.insert(host, "the CA offers no usable HTTP-01 challenge".into());
            }
        }
        Ok(found)
    }

    /// Asks the authority to validate the challenges that it has not begun with.
    pub async fn validate(&self, order: &mut Order) -> Result<(), StepError> {
        let mut all = order.authorizations();
        while let Some(authorization) = all.next().await {
            let mut authorization = authorization.map_err(|error| self.error(error))?;
            let is_pending = authorization.status == AuthorizationStatus::Pending;
            let Some(mut challenge) = authorization.challenge(ChallengeType::Http01) else { continue };
            if !is_pending || challenge.status != ChallengeStatus::Pending {
                continue;
            }

            match challenge.set_ready().await.map_err(|error| self.error(error)) {
                // The validation has failed at once, or an earlier leader began it. The authorization tells which.
                Err(StepError::Rejected(reason)) => tracing::info!(reason, "the CA rejected an ACME challenge"),
                result => result?,
            }
        }
        Ok(())
    }

    /// Deactivates the valid authorizations of an order (RFC 8555, section 7.5.2), except for the hosts in `keep`.
    pub async fn deactivate(&self, order: &mut Order, keep: &BTreeSet<String>) -> Result<(), StepError> {
        let mut all = order.authorizations();
        while let Some(authorization) = all.next().await {
            let mut authorization = authorization.map_err(|error| self.error(error))?;
            let host = authorization.identifier().to_string();
            if authorization.status == AuthorizationStatus::Valid && !keep.contains(&host) {
                authorization.deactivate().await.map_err(|error| self.error(error))?;
            }
        }
        Ok(())
    }

    /// Sends the certificate signing request for the key `key_pem`.
    pub async fn finalize(&self, order: &mut Order, key_pem: &str) -> Result<(), StepError> {
        let request = signing_request(&self.hosts, key_pem).map_err(|error| StepError::Rejected(error.to_string()))?;
        order.finalize_csr(request.der()).await.map_err(|error| self.error(error))
    }

    /// Downloads the chain of a finalized order, or returns `None` if it is not issued yet.
    pub async fn certificate(&self, order: &mut Order) -> Result<Option<String>, StepError> {
        order.certificate().await.map_err(|error| self.error(error))
    }
}

/// Returns the ID of a certificate in ARI. One without an authority key identifier has none.
fn identifier(certificate: &Certificate) -> Option<CertificateIdentifier<'static>> {
    let chain = inspect::certificates(&certificate.pem, "the certificate").ok()?;
    CertificateIdentifier::try_from(chain.first()?).ok()
}

/// A token becomes part of a path and of a key in the network feed.
fn is_token(text: &str) -> bool {
    let is_base64url = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    is_base64url && (1..=MAX_TOKEN_BYTES).contains(&text.len())
}

fn signing_request(hosts: &BTreeSet<String>, key_pem: &str) -> Result<rcgen::CertificateSigningRequest, rcgen::Error> {
    let mut params = rcgen::CertificateParams::new(Vec::from_iter(hosts.iter().cloned()))?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.serialize_request(&rcgen::KeyPair::from_pem(key_pem)?)
}
