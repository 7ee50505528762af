//! Helpers for the validation of writes to `/status`, which each kind does in its strategy's `validate_update`.
//!
//! Kubelets and controllers of an earlier version may have stored a status that a newer rule rejects. It must stay
//! writable, so only the errors that a write introduces are reported.

use super::address;
use crate::{FieldErrors, FieldRef, names};

/// Validates `new` with `rules` and reports the errors that the stored object `old` does not have as well.
pub(crate) fn report_new(
    new: &FieldRef<'_>,
    old: &FieldRef<'_>,
    errors: &mut FieldErrors,
    rules: impl Fn(&FieldRef<'_>, &mut FieldErrors),
) {
    let mut found = FieldErrors::default();
    rules(new, &mut found);
    if !found.is_empty() {
        let mut existing = FieldErrors::default();
        rules(old, &mut existing);
        // A full list of old errors could hide new ones.
        errors.extend(found.into_vec().into_iter().filter(|error| existing.is_full() || !existing.contains(error)));
    }
}

/// Validates a new object with `rules`, and an updated one like [`report_new`].
pub(crate) fn ratchet(
    new: &FieldRef<'_>,
    old: Option<&FieldRef<'_>>,
    errors: &mut FieldErrors,
    rules: impl Fn(&FieldRef<'_>, &mut FieldErrors),
) {
    match old {
        Some(old) => report_new(new, old, errors, rules),
        None => rules(new, errors),
    }
}

/// Validates the address of one entry of `status.loadBalancer.ingress` of a Service or an Ingress.
pub(crate) fn validate_load_balancer_address(ingress: &FieldRef<'_>, errors: &mut FieldErrors) {
    let ip = ingress.field("ip");
    let hostname = ingress.field("hostname");
    if !ip.is_empty() {
        address::validate_ip(&ip, errors);
    }
    if !hostname.is_empty() {
        hostname.check(names::subdomain, errors);
        if address::parse_ip(hostname.text()).is_some() {
            errors.push(hostname.invalid("must be a DNS name, not an IP address"));
        }
    }
}
