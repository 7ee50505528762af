//! Normalizes URL paths for matching.
//!
//! Backends get the path as the client wrote it, and they differ in how they read it. The edge therefore matches each
//! [`Reading`], and rejects a request for which they select different rules.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

/// A way in which servers read a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reading {
    /// Decodes everything, merges slashes and removes `.` segments, as nginx does.
    Normal,
    /// Keeps `%2F`, empty segments and `.`, as most application frameworks do.
    Literal,
    /// Like `Normal`, but also takes a backslash for a slash and removes `;parameters`, as IIS does.
    Lenient,
    /// Like `Lenient`, but removes `;parameters` before it decodes, as Tomcat does.
    Servlet,
}

impl Reading {
    /// All readings.
    pub const ALL: [Self; 4] = [Self::Normal, Self::Literal, Self::Lenient, Self::Servlet];
}

/// Returns whether all readings leave `path` as it is.
pub fn is_plain(path: &str) -> bool {
    let mut previous = 0;
    path.bytes().all(|byte| {
        let starts_segment = std::mem::replace(&mut previous, byte) == b'/';
        !(matches!(byte, b'%' | b';' | b'\\') || (starts_segment && matches!(byte, b'/' | b'.')))
    })
}

/// Returns whether `path` is absolute, and has no malformed escape, no NUL and no `..` segment in any reading.
pub fn is_valid(path: &str) -> bool {
    if !path.starts_with('/') {
        return false;
    }
    if is_plain(path) {
        return true;
    }

    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    let decoded = Cow::from(percent_decode_str(path));
    let climbs = decoded.split(|byte| matches!(byte, b'/' | b'\\' | b';')).any(|segment| segment == b"..");
    path.split('%').skip(1).all(is_escape) && !decoded.contains(&0) && !climbs
}

/// Returns the bytes that `path` stands for. It leaves `..` alone, which [`is_valid`] rejects.
pub fn normalize(path: &str, reading: Reading) -> Cow<'_, [u8]> {
    if is_plain(path) {
        return path.as_bytes().into();
    }
    if reading == Reading::Literal {
        let protected = path.replace("%2f", "%252f").replace("%2F", "%252F");
        return percent_decode_str(&protected).collect();
    }
    if reading == Reading::Servlet {
        let bare = Vec::from_iter(path.split('/').filter_map(|segment| segment.split(';').next())).join("/");
        return normalize(&bare, Reading::Lenient).into_owned().into();
    }

    let is_lenient = reading == Reading::Lenient;
    let decoded = Cow::from(percent_decode_str(path));
    let mut normal = Vec::with_capacity(decoded.len());
    let mut ends_in_slash = false;
    for mut segment in decoded.split(|byte| *byte == b'/' || (is_lenient && *byte == b'\\')) {
        if is_lenient && let Some(end) = segment.iter().position(|byte| *byte == b';') {
            segment = &segment[..end];
        }
        ends_in_slash = matches!(segment, b"" | b".");
        if !ends_in_slash {
            normal.push(b'/');
            normal.extend_from_slice(segment);
        }
    }
    if ends_in_slash {
        normal.push(b'/');
    }
    normal.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reading_resolves_its_own_spellings() {
        for (path, expected) in [
            ("/a/b/", ["/a/b/", "/a/b/", "/a/b/", "/a/b/"]),
            ("//%61/./b/.", ["/a/b/", "//a/./b/.", "/a/b/", "/a/b/"]),
            ("/a%2Fb%252f", ["/a/b%2f", "/a%2Fb%2f", "/a/b%2f", "/a/b%2f"]),
            ("/a;x=1%5cb/.git", ["/a;x=1\\b/.git", "/a;x=1\\b/.git", "/a/b/.git", "/a/.git"]),
        ] {
            let actual = Reading::ALL.map(|reading| String::from_utf8_lossy(&normalize(path, reading)).into_owned());
            assert_eq!(actual, expected);
            assert!(is_valid(path));
        }
    }

    #[test]
    fn parent_segments_and_malformed_escapes_are_invalid() {
        for path in ["", "*", "/..", "/a/%2e%2E/b", "/a%2f..%2fb", "/a/..;/b", "/a\\..\\b", "/%", "/%4", "/%zz", "/%00"]
        {
            assert!(!is_valid(path), "{path}");
        }
    }
}
