//! Stores a value in a browser's cookies, encrypted under the session key that only the console's page has.
//!
//! ```text
//! __Host-hactl-<ID>-0 = <number of chunks>.<base64url of nonce, ciphertext and tag …
//! __Host-hactl-<ID>-1 = … continued>
//! ```
//!
//! Cookies do not distinguish ports, so every server on the same host can read and overwrite them. Without the key it
//! can neither decrypt a value nor make one that is accepted. The ID is derived from the key, so that the sessions of
//! several masters or clusters on one host do not replace each other.
//!
//! Masters of different versions read each other's cookies, so the format and the derivation labels must not change.
//!
//! **Invariant:** the client chooses the key, so a decrypted value is as untrusted as any other input.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::{HeaderMap, HeaderValue, header};
use ring::{aead, hmac};

use crate::response::status::{Result, StatusError};

/// The start of the names of the console's cookies. `__Host-` keeps other hosts and plain HTTP from setting them.
const NAME_PREFIX: &str = "__Host-hactl-";
const KEY_BYTES: usize = 32;
/// Maximum size of one chunk of a value, in bytes. Browsers allow 4,096 for a cookie's name and value.
const CHUNK_BYTES: usize = 3800;
/// Maximum number of chunks of a value. They hold the longest bearer token, in half of the listener's header limit.
const MAX_CHUNKS: usize = 8;
/// When a value is written, the oldest cookies of other sessions are deleted until this many bytes remain. A closed
/// tab leaves its cookies behind.
const MAX_OTHER_COOKIE_BYTES: usize = 8 * 1024;
/// Maximum number of console cookies that are read from a request. Browsers keep 180 cookies per host.
const MAX_COOKIES: usize = 180;

/// The secret that the page keeps in its session storage. The type has no `Debug`, so that it cannot be logged.
#[derive(Clone)]
pub struct SessionKey(hmac::Key);

/// The purpose of a cookie. Each purpose has its own names and encryption key.
#[derive(Clone, Copy)]
pub enum CookiePurpose {
    /// The tokens of a signed-in user.
    Session,
    /// A sign-in at an OpenID Connect provider that has started and not finished.
    PendingSignIn,
}

impl CookiePurpose {
    fn label(self) -> &'static [u8] {
        match self {
            Self::Session => b"session",
            Self::PendingSignIn => b"sign-in",
        }
    }
}

impl SessionKey {
    /// Parses 32 bytes in base64url without padding.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok().filter(|bytes| bytes.len() == KEY_BYTES)?;
        Some(Self(hmac::Key::new(hmac::HMAC_SHA256, &bytes)))
    }

    /// Derives 32 bytes that cannot be predicted without the key. Each use has its own `label`.
    pub fn derive(&self, label: &str, input: &[u8]) -> hmac::Tag {
        hmac::sign(&self.0, &[label.as_bytes(), &[0], input].concat())
    }

    /// Returns the name of a value's cookies, without the number of the chunk.
    fn cookie_name(&self, purpose: CookiePurpose) -> String {
        format!("{NAME_PREFIX}{}-", URL_SAFE_NO_PAD.encode(&self.derive("name", purpose.label()).as_ref()[..6]))
    }

    fn cipher(&self, purpose: CookiePurpose) -> aead::LessSafeKey {
        let key = aead::UnboundKey::new(&aead::CHACHA20_POLY1305, self.derive("cipher", purpose.label()).as_ref());
        aead::LessSafeKey::new(key.expect("an HMAC-SHA256 tag has the length of a ChaCha20 key"))
    }

    fn encrypt(&self, purpose: CookiePurpose, plaintext: &[u8]) -> Result<String> {
        // The nonce is derived from the plaintext, as in SIV mode. It repeats only with the whole message, however many
        // masters use the key and however their random generators are seeded.
        let mut nonce = [0; aead::NONCE_LEN];
        nonce.copy_from_slice(&self.derive("nonce", plaintext).as_ref()[..aead::NONCE_LEN]);
        let mut sealed = plaintext.to_vec();
        self.cipher(purpose)
            .seal_in_place_append_tag(aead::Nonce::assume_unique_for_key(nonce), aead::Aad::empty(), &mut sealed)
            .map_err(|_| StatusError::internal("failed to encrypt the session cookie"))?;
        Ok(URL_SAFE_NO_PAD.encode([nonce.as_slice(), sealed.as_slice()].concat()))
    }

    fn decrypt(&self, purpose: CookiePurpose, encoded: &str) -> Option<Vec<u8>> {
        let mut bytes = URL_SAFE_NO_PAD.decode(encoded).ok()?;
        let (nonce, sealed) = bytes.split_at_mut_checked(aead::NONCE_LEN)?;
        let nonce = aead::Nonce::try_assume_unique_for_key(nonce).ok()?;
        Some(self.cipher(purpose).open_in_place(nonce, aead::Aad::empty(), sealed).ok()?.to_vec())
    }
}

/// The names and values of the console's cookies in a request. Browsers send the oldest first.
#[derive(Clone, Default)]
pub struct ConsoleCookies(Vec<(String, String)>);

impl ConsoleCookies {
    /// Removes the console's cookies from a request, and leaves all others.
    pub fn take(headers: &mut HeaderMap) -> Self {
        let mut own = Vec::new();
        let mut others = Vec::new();
        let mut is_changed = false;
        // Another application on this host may have set a cookie that is not text.
        let cookies =
            headers.get_all(header::COOKIE).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        for cookie in cookies.map(<[u8]>::trim_ascii) {
            if !cookie.starts_with(NAME_PREFIX.as_bytes()) {
                others.push(cookie);
                continue;
            }
            is_changed = true;
            let pair = str::from_utf8(cookie).ok().and_then(|cookie| cookie.split_once('='));
            own.extend(
                pair.filter(|_| own.len() < MAX_COOKIES).map(|(name, value)| (name.to_owned(), value.to_owned())),
            );
        }
        if is_changed {
            match HeaderValue::from_bytes(&others.join(b"; ".as_slice())) {
                Ok(others) if !others.is_empty() => headers.insert(header::COOKIE, others),
                _ => headers.remove(header::COOKIE),
            };
        }
        Self(own)
    }

    /// Returns the decrypted value, or `None` if it is missing, incomplete or not encrypted under `key`.
    pub fn read(&self, key: &SessionKey, purpose: CookiePurpose) -> Option<Vec<u8>> {
        let prefix = key.cookie_name(purpose);
        let chunk = |index: usize| {
            let wanted = format!("{prefix}{index}");
            self.0.iter().find(|(name, _)| *name == wanted).map(|(_, value)| value.as_str())
        };
        let (count, first) = chunk(0)?.split_once('.')?;
        let mut encoded = first.to_owned();
        for index in 1..count.parse::<usize>().ok().filter(|count| *count <= MAX_CHUNKS)? {
            encoded.push_str(chunk(index)?);
        }
        key.decrypt(purpose, &encoded)
    }

    /// Adds the `Set-Cookie` headers that store `value` for `lifetime_seconds`, and that delete surplus cookies.
    ///
    /// # Errors
    /// 413 if the value does not fit in the cookies.
    pub fn write(
        &self,
        key: &SessionKey,
        purpose: CookiePurpose,
        value: &[u8],
        lifetime_seconds: i64,
        response: &mut HeaderMap,
    ) -> Result<()> {
        let prefix = key.cookie_name(purpose);
        let encoded = key.encrypt(purpose, value)?;
        let count = encoded.len().div_ceil(CHUNK_BYTES);
        if count > MAX_CHUNKS {
            let size = encoded.len();
            let limit = MAX_CHUNKS * CHUNK_BYTES;
            return Err(StatusError::too_large(format!(
                "the tokens need {size} bytes of cookies; the limit is {limit}"
            )));
        }
        let own_prefixes = [CookiePurpose::Session, CookiePurpose::PendingSignIn].map(|own| key.cookie_name(own));
        let mut other_bytes = 0;
        for (name, value) in self.0.iter().rev() {
            let is_surplus = match name.strip_prefix(&prefix) {
                Some(index) => !index.parse::<usize>().is_ok_and(|index| index < count),
                None if own_prefixes.iter().any(|own| name.starts_with(own)) => false,
                None => {
                    other_bytes += name.len() + value.len();
                    other_bytes > MAX_OTHER_COOKIE_BYTES
                }
            };
            if is_surplus {
                set_cookie(response, name, "", 0)?;
            }
        }
        for index in 0..count {
            let chunk = &encoded[index * CHUNK_BYTES..encoded.len().min((index + 1) * CHUNK_BYTES)];
            let chunk = if index == 0 { format!("{count}.{chunk}") } else { chunk.to_owned() };
            set_cookie(response, &format!("{prefix}{index}"), &chunk, lifetime_seconds)?;
        }
        Ok(())
    }

    /// Adds the `Set-Cookie` headers that delete a value.
    ///
    /// # Errors
    /// 500 if a cookie's name is not valid in a header.
    pub fn delete(&self, key: &SessionKey, purpose: CookiePurpose, response: &mut HeaderMap) -> Result<()> {
        let prefix = key.cookie_name(purpose);
        // No name is copied from the request: signing out has no rate limit, so its response must stay small.
        let names = (0..MAX_CHUNKS).map(|index| format!("{prefix}{index}"));
        let mut present = names.filter(|name| self.0.iter().any(|(sent, _)| sent == name));
        present.try_for_each(|name| set_cookie(response, &name, "", 0))
    }
}

fn set_cookie(response: &mut HeaderMap, name: &str, value: &str, lifetime_seconds: i64) -> Result<()> {
    let cookie = format!("{name}={value}; Max-Age={lifetime_seconds}; Path=/; Secure; HttpOnly; SameSite=Strict");
    let mut cookie = HeaderValue::from_str(&cookie).map_err(StatusError::internal)?;
    cookie.set_sensitive(true);
    response.append(header::SET_COOKIE, cookie);
    Ok(())
}
