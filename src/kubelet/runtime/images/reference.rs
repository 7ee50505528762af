//! The grammar of image references, `[host[:port]/]path[:tag][@digest]`, as `distribution/reference` defines it. Pure.
//!
//! Like Kubernetes, the API accepts any text as an image, and the node reports `InvalidImageName`.

use crate::runtime::images::registry;

/// The repository that is reserved for a container runtime's sandbox image.
pub const SANDBOX_REPOSITORY: &str = "hactl.local/sandbox";
const MAX_NAME_BYTES: usize = 255;
const MAX_TAG_BYTES: usize = 128;
/// The supported digest algorithms and their number of hexadecimal digits.
const DIGESTS: [(&str, usize); 3] = [("sha256", 64), ("sha384", 96), ("sha512", 128)];

/// Checks an image reference. A valid one has no `..`, `?`, `#`, `%` or white space, so it is safe in a URL path.
///
/// # Errors
/// The reason, in the words of Kubernetes.
pub fn validate(reference: &str) -> Result<(), &'static str> {
    let (named, digest) = reference.split_once('@').map_or((reference, None), |(named, digest)| (named, Some(digest)));
    let (name, tag) = match named.rsplit_once(':') {
        // A colon before a slash belongs to the port.
        Some((name, tag)) if !tag.contains('/') => (name, Some(tag)),
        _ => (named, None),
    };
    let path = name.split_once('/').filter(|(host, _)| is_host(host)).map_or(name, |(_, path)| path);
    if name.len() > MAX_NAME_BYTES {
        Err("repository name must not be more than 255 characters")
    } else if reference.len() == 64 && is_hexadecimal(reference) {
        Err("invalid repository name, cannot specify 64-byte hexadecimal strings")
    } else if path.bytes().any(|byte| byte.is_ascii_uppercase()) {
        Err("invalid reference format: repository name must be lowercase")
    } else if path.split('/').all(is_path_component) && tag.is_none_or(is_tag) && digest.is_none_or(is_digest) {
        Ok(())
    } else {
        Err("invalid reference format")
    }
}

/// Returns whether the reference names the repository of the sandbox image, which only the binary itself may fill.
pub fn is_sandbox(reference: &str) -> bool {
    registry::repository(reference) == SANDBOX_REPOSITORY
}

fn is_hexadecimal(text: &str) -> bool {
    text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

fn is_host(text: &str) -> bool {
    let is_port = |port: &str| !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit());
    let host = text.rsplit_once(':').filter(|(_, port)| is_port(port)).map_or(text, |(host, _)| host);
    let is_label = |label: &str| {
        let is_trimmed = !label.is_empty() && label.trim_matches('-') == label;
        is_trimmed && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => host.split('.').all(is_label),
    }
}

/// Returns whether `text` consists of runs of lowercase letters and digits, separated by `.`, `_`, `__` or any number
/// of `-`.
fn is_path_component(text: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_separator = |part: &str| matches!(part, "." | "_" | "__") || part.bytes().all(|byte| byte == b'-');
    text.starts_with(is_alphanumeric)
        && text.ends_with(is_alphanumeric)
        && text.split(is_alphanumeric).all(is_separator)
}

fn is_tag(text: &str) -> bool {
    (1..=MAX_TAG_BYTES).contains(&text.len())
        && !text.starts_with(['.', '-'])
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
}

fn is_digest(text: &str) -> bool {
    text.split_once(':')
        .is_some_and(|(algorithm, digits)| DIGESTS.contains(&(algorithm, digits.len())) && is_hexadecimal(digits))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_distribution_grammar_is_accepted() {
        let digits = "0a".repeat(32);
        let id = format!("sha256:{digits}");
        let pinned = format!("r.example.com:5000/a/b:V1@sha256:{digits}");
        for valid in
            ["nginx", "a__b/c--d.e_f:1.0-x_Y", "Registry.example/a", "[::1]:5000/a", "localhost:1/a", &id, &pinned]
        {
            assert_eq!(validate(valid), Ok(()), "{valid}");
        }
        let long_name = "a".repeat(256);
        let long_tag = format!("a:{}", "b".repeat(129));
        let paths = ["../containers/1/logs?stdout=1#", "a/../b", "a/./b", "/a", "a/", "a//b", "a:1/../b", "..:1/a"];
        let escapes = ["a%2fb", "a?b", "a#", "a:1?x", "a b", "a\n", "a\\b", "é", "a@sha256:../x", "u@host/a"];
        let others = ["", "A", "a..b", "a___b", "a-", "a:", "a:-1", "a@sha256:00", &digits, &long_name, &long_tag];
        for invalid in paths.into_iter().chain(escapes).chain(others) {
            assert!(validate(invalid).is_err(), "{invalid}");
        }
    }
}
