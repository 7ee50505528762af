//! The password hashes that basic authentication accepts, in the formats of `htpasswd` and nginx.

const MAX_HASH_BYTES: usize = 256;
/// With these, a check takes about a second. A tenant could otherwise occupy a processor for days.
const MAX_BCRYPT_COST: u32 = 14;
const MAX_SHA_ROUNDS: u32 = 1_000_000;

/// Returns whether the edge can check a password against `hash`.
pub fn is_supported(hash: &str) -> bool {
    if hash.len() > MAX_HASH_BYTES || !hash.is_ascii() {
        return false;
    }

    let is_at_most = |text: &str, limit| text.parse::<u32>().is_ok_and(|number| number <= limit);
    match Vec::from_iter(hash.split('$'))[..] {
        ["", "apr1" | "5" | "6", salt, _] => !salt.starts_with("rounds="),
        ["", "2a" | "2b" | "2y", cost, _] => is_at_most(cost, MAX_BCRYPT_COST),
        ["", "5" | "6", rounds, _, _] => is_at_most(rounds.trim_start_matches("rounds="), MAX_SHA_ROUNDS),
        _ => ["{SHA}", "{SSHA}", "{PLAIN}"].iter().any(|prefix| hash.starts_with(prefix)),
    }
}

/// Returns the user names and hashes of an `htpasswd` file.
pub fn parse_file(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| {
        let mut fields = line.trim().split(':');
        Some((fields.next()?, fields.next()?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn costly_hashes_and_bare_passwords_are_unsupported() {
        for hash in ["$2y$31$x", "$6$rounds=999999999$salt$x", "$6$rounds=999999999$x", "secret", ""] {
            assert!(!is_supported(hash), "{hash}");
        }
    }
}
