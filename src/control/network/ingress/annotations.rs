//! Reads the annotations of ingress-nginx and Traefik, and reports those of any controller that nothing has read.
//!
//! **Invariant:** an annotation is either read or reported, so none is ignored silently.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use ipnet::IpNet;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::dialects::{self, Effect, NGINX, Schemes};
use crate::network::{ACME_ANNOTATION, Cidrs, NetworkSettingError};

/// Maximum number of errors, and of warnings, for one Ingress.
const MAX_MESSAGES: usize = 16;
/// Maximum size of a value that is copied into a header, in bytes.
const MAX_HEADER_BYTES: usize = 2048;

/// What the value of an annotation must be.
#[derive(Debug, thiserror::Error)]
#[error("it must be {0}")]
pub struct Expected(pub &'static str);

/// The annotations of one Ingress. Names are given without ingress-nginx's prefix.
pub struct Annotations<'a> {
    all: &'a BTreeMap<String, String>,
    read: BTreeSet<&'a str>,
    /// The reasons to close the route.
    pub errors: Vec<String>,
    /// The annotations without an effect.
    pub warnings: Vec<String>,
}

impl<'a> Annotations<'a> {
    /// Starts with all annotations unread.
    pub fn new(metadata: &'a ObjectMeta) -> Self {
        static NONE: BTreeMap<String, String> = BTreeMap::new();
        let all = metadata.annotations.as_ref().unwrap_or(&NONE);
        Self { all, read: BTreeSet::new(), errors: Vec::new(), warnings: Vec::new() }
    }

    fn take(&mut self, name: &str) -> Option<&'a str> {
        let (key, value) = self.all.get_key_value(&format!("{NGINX}/{name}"))?;
        self.read.insert(key);
        Some(value.trim())
    }

    /// Returns a value that is not empty.
    pub fn text(&mut self, name: &str) -> Option<&'a str> {
        self.take(name).filter(|value| !value.is_empty())
    }

    /// Parses a value. An invalid one is ignored with a warning.
    pub fn parse<T, E: Display>(&mut self, name: &str, parse: impl FnOnce(&'a str) -> Result<T, E>) -> Option<T> {
        parse(self.text(name)?).map_err(|error| self.warn(&format!("{NGINX}/{name}"), error)).ok()
    }

    /// Parses a value on which a protection depends. An invalid one closes the route, and an empty one is parsed too.
    pub fn enforce<T, E: Display>(&mut self, name: &str, parse: impl FnOnce(&'a str) -> Result<T, E>) -> Option<T> {
        parse(self.take(name)?).map_err(|error| self.close(name, error)).ok()
    }

    /// Parses a boolean, like Go's `strconv.ParseBool`.
    pub fn flag(&mut self, name: &str) -> Option<bool> {
        self.parse(name, |value| match value.to_ascii_lowercase().as_str() {
            "true" | "t" | "1" => Ok(true),
            "false" | "f" | "0" => Ok(false),
            _ => Err(Expected("true or false")),
        })
    }

    /// Parses a whole number.
    pub fn number(&mut self, name: &str) -> Option<u32> {
        self.parse(name, |value| value.parse().map_err(|_| Expected("a whole number")))
    }

    /// Reads Traefik's annotations for entry points and TLS. Returns whether they exclude plain HTTP.
    pub fn traefik_requires_https(&mut self) -> bool {
        let uses_acme = self.all.get(ACME_ANNOTATION).is_some_and(|value| value == "true");
        let mut is_required = false;
        for (key, value) in self.all {
            let Some(schemes) = dialects::schemes(key, value.trim()) else { continue };
            self.read.insert(key);
            is_required |= schemes != Schemes::Any;
            if schemes == Schemes::HttpsWithAcme && !uses_acme {
                self.warn(key, format!("for a certificate, name a Secret in spec.tls and add {ACME_ANNOTATION}=true"));
            }
        }
        is_required
    }

    /// Closes the route because of an annotation.
    pub fn close(&mut self, name: &str, reason: impl Display) {
        self.fail(&format!("{NGINX}/{name}"), reason);
    }

    fn fail(&mut self, key: &str, reason: impl Display) {
        if self.errors.len() < MAX_MESSAGES {
            self.errors.push(format!("the Ingress is not served: annotation {key}: {reason}"));
        }
    }

    fn warn(&mut self, key: &str, reason: impl Display) {
        if self.warnings.len() < MAX_MESSAGES {
            self.warnings.push(format!("annotation {key} has no effect: {reason}"));
        }
    }

    /// Reports the annotations of Ingress controllers that have not been read.
    pub fn report_unread(&mut self) {
        for (key, value) in self.all {
            if self.read.contains(key.as_str()) {
                continue;
            }
            match dialects::effect(key, value.trim()) {
                Some(Effect::Protection) => self.fail(key, "it may restrict access, and hactl does not enforce it"),
                Some(Effect::Other) => self.warn(key, "hactl does not use it"),
                None => {}
            }
        }
    }
}

/// Returns the items of a list that is separated by commas.
pub fn list(value: &str) -> impl Iterator<Item = &str> {
    value.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// Parses a list of CIDR ranges and addresses.
pub fn ranges(value: &str) -> Result<Vec<IpNet>, NetworkSettingError> {
    Ok(value.parse::<Cidrs>()?.0)
}

/// Validates the value of a header.
pub fn header_value(value: &str) -> Result<String, Expected> {
    if value.len() > MAX_HEADER_BYTES || value.contains(char::is_control) {
        return Err(Expected("one line of at most 2048 bytes"));
    }
    Ok(value.to_owned())
}

/// Validates the name of a header, cookie, method or query parameter.
pub fn token(value: &str) -> Result<String, Expected> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if !(1..=253).contains(&value.len()) || !value.bytes().all(is_allowed) {
        return Err(Expected("a name of letters, digits, '-', '_' and '.'"));
    }
    Ok(value.to_owned())
}
