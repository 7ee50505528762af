//! Names the served certificates that have expired or are about to, whoever issued them. They are notices and not
//! problems: the cluster works, and any user can create such a Secret. Pure.

use jiff::Timestamp;
use rpc::pki::inspect::CertificateValidity;
use state::Key;

/// Maximum number of Secrets that one notice names.
const MAX_EXAMPLES: usize = 5;
/// A certificate is about to expire in the last sixth of its lifetime, when an automatic renewal is overdue, but for
/// no longer than this.
const MAX_WARNING_S: i64 = 14 * 24 * 3600;

/// Returns the notices at the Unix time `now`, given the validity of each served Secret.
pub fn notices<'a>(served: impl IntoIterator<Item = (&'a Key, &'a CertificateValidity)>, now: i64) -> Vec<String> {
    let is_due = |one: &CertificateValidity| {
        one.not_after - now <= ((one.not_after - one.not_before) / 6).clamp(0, MAX_WARNING_S)
    };
    let mut due = Vec::from_iter(served.into_iter().filter(|(_, validity)| is_due(validity)));
    due.sort_by_key(|(_, validity)| validity.not_after);

    let (expired, expiring) = due.split_at(due.partition_point(|(_, validity)| validity.is_expired(now)));
    [describe("have expired", expired), describe("are about to expire", expiring)].into_iter().flatten().collect()
}

fn describe(condition: &str, secrets: &[(&Key, &CertificateValidity)]) -> Option<String> {
    if secrets.is_empty() {
        return None;
    }

    let examples = secrets.iter().take(MAX_EXAMPLES).map(|(key, validity)| {
        let expires = Timestamp::from_second(validity.not_after).unwrap_or(Timestamp::MIN);
        format!("Secret {}/{} at {expires}", key.namespace, key.name)
    });
    let mut names = Vec::from_iter(examples).join(", ");
    if secrets.len() > MAX_EXAMPLES {
        names += &format!(" and {} more", secrets.len() - MAX_EXAMPLES);
    }
    Some(format!(
        "served certificates {condition} ({names}): renew them, or see the Events of their Ingress or Gateway"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_time_depends_on_the_lifetime() {
        let key = Key::new("", "secrets", "shop", "site");
        for (lifetime_h, left_h, expected) in [
            (365 * 24, 15 * 24, None),
            (90 * 24, 13 * 24, Some("are about to expire (Secret shop/site at 1970-01-14T00:00:00Z)")),
            (160, 53, None),
            (24, 7, None),
            (24, 3, Some("are about to expire")),
            (24, 0, Some("have expired")),
        ] {
            let validity = CertificateValidity { not_before: (left_h - lifetime_h) * 3600, not_after: left_h * 3600 };
            let found = notices([(&key, &validity)], 0).concat();
            assert!(expected.map_or(found.is_empty(), |text| found.contains(text)), "{lifetime_h} {left_h}: {found}");
        }
    }
}
