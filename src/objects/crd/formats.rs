//! The values of `format` that Kubernetes validates. Upstream: `strfmt.Default`.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::LazyLock;

use regex::Regex;

use crate::names;

/// Returns whether Kubernetes validates `format` for a schema of the given type. Other formats are ignored.
pub fn is_recognized(schema_type: &str, format: &str) -> bool {
    match schema_type {
        "" | "string" => checker(format).is_some(),
        "integer" => matches!(format, "int32" | "int64"),
        "number" => matches!(format, "float" | "double"),
        _ => false,
    }
}

/// Returns whether a string has the given format. Any string has a format that is not recognized.
pub fn is_valid(format: &str, text: &str) -> bool {
    checker(format).is_none_or(|is_valid| is_valid(text))
}

/// Declares a function that tests a string against a constant regular expression.
macro_rules! matcher {
    ($name:ident, $pattern:expr) => {
        fn $name(text: &str) -> bool {
            static REGEX: LazyLock<Regex> = LazyLock::new(|| Regex::new($pattern).expect("a valid expression"));
            REGEX.is_match(text)
        }
    };
}

matcher!(is_time_of_day, r"^([01][0-9]|2[0-3]):[0-5][0-9]:[0-5][0-9](.[0-9]+)?([zZ]|[+-][0-9]{2}:[0-9]{2})$");
matcher!(is_hex_color, "^#?([0-9a-fA-F]{3}|[0-9a-fA-F]{6})$");
matcher!(is_social_security_number, "^[0-9]{3}[- ][0-9]{2}[- ][0-9]{4}$");
matcher!(is_any_uuid, "^[0-9a-fA-F]{8}(-?[0-9a-fA-F]{4}){3}-?[0-9a-fA-F]{12}$");
matcher!(is_host_label, r"^[0-9\p{S}\p{L}]([-0-9\p{S}\p{L}]*[0-9\p{S}\p{L}])?$");
matcher!(
    is_card_number,
    concat!(
        "^(4[0-9]{12}([0-9]{3})?|5[1-5][0-9]{14}|6(011|5[0-9]{2})[0-9]{12}|3[47][0-9]{13}",
        "|3(0[0-5]|[68][0-9])[0-9]{11}|(2131|1800|35[0-9]{3})[0-9]{11})$"
    )
);

/// Returns the test of a string format. Dashes in the name of a format have no meaning.
fn checker(format: &str) -> Option<fn(&str) -> bool> {
    Some(match format {
        "bsonobjectid" => |text| text.len() == 24 && is_hex(text),
        "byte" => is_base64,
        "cidr" => is_cidr,
        "creditcard" => is_credit_card,
        "date" => is_date,
        "date-time" | "datetime" => is_date_time,
        "duration" => |text| parse_duration(text).is_some(),
        "email" => is_email,
        "hexcolor" => is_hex_color,
        "hostname" => is_hostname,
        "ipv4" => |text| is_ipv4(text) || (text.contains('.') && text.parse::<Ipv6Addr>().is_ok()),
        "ipv6" => |text| text.parse::<Ipv6Addr>().is_ok(),
        "isbn" => |text| is_isbn10(text) || is_isbn13(text),
        "isbn10" => is_isbn10,
        "isbn13" => is_isbn13,
        "k8slongname" => |text| names::subdomain(text).is_empty(),
        "k8sshortname" => |text| names::label(text).is_empty(),
        "mac" => is_mac,
        "password" => |_| true,
        "rgbcolor" => is_rgb_color,
        "ssn" => is_social_security_number,
        "uri" => is_request_uri,
        "uuid" => is_any_uuid,
        "uuid3" => |text| is_uuid(text, b'3'),
        "uuid4" => |text| is_uuid(text, b'4'),
        "uuid5" => |text| is_uuid(text, b'5'),
        _ if format.contains('-') => return checker(&format.replace('-', "")),
        _ => return None,
    })
}

fn is_hex(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Parses a decimal number without a sign.
fn number(text: &str) -> Option<u32> {
    text.parse().ok().filter(|_| !text.starts_with('+'))
}

fn is_base64(text: &str) -> bool {
    let data = text.strip_suffix("==").or_else(|| text.strip_suffix('=')).unwrap_or(text);
    !text.is_empty()
        && text.len().is_multiple_of(4)
        && data.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/'))
}

/// Unlike the standard library, this accepts leading zeros, as Kubernetes does.
fn is_ipv4(text: &str) -> bool {
    text.split('.').count() == 4 && text.split('.').all(|part| number(part).is_some_and(|part| part <= 255))
}

fn is_cidr(text: &str) -> bool {
    let Some((address, Some(prefix))) = text.split_once('/').map(|(address, bits)| (address, number(bits))) else {
        return false;
    };
    if is_ipv4(address) { prefix <= 32 } else { prefix <= 128 && address.parse::<IpAddr>().is_ok() }
}

fn is_mac(text: &str) -> bool {
    [(':', 2), ('-', 2), ('.', 4)].into_iter().any(|(separator, width)| {
        text.split(separator).all(|group| group.len() == width && is_hex(group))
            && matches!(text.split(separator).count() * width / 2, 6 | 8 | 20)
    })
}

fn is_uuid(text: &str, version: u8) -> bool {
    let digit = |index| text.bytes().filter(|byte| *byte != b'-').nth(index).unwrap_or_default();
    is_any_uuid(text) && digit(12) == version && (version == b'3' || b"89abAB".contains(&digit(16)))
}

fn is_date(text: &str) -> bool {
    let is_shaped =
        |(index, byte): (usize, u8)| if matches!(index, 4 | 7) { byte == b'-' } else { byte.is_ascii_digit() };
    text.len() == 10 && text.bytes().enumerate().all(is_shaped) && text.parse::<jiff::civil::Date>().is_ok()
}

fn is_date_time(text: &str) -> bool {
    text.split_once(['T', 't']).is_some_and(|(date, time)| is_date(date) && is_time_of_day(time))
}

fn is_hostname(text: &str) -> bool {
    let has_valid_end = match text.rsplit_once('.') {
        Some((_, domain)) => domain.chars().count() >= 2 && domain.chars().all(char::is_alphabetic),
        // Kubernetes allows a dash in a name without a domain only as its second character.
        None => !text.chars().skip(2).any(|c| c == '-'),
    };
    text.len() <= 255 && has_valid_end && text.split('.').all(|label| label.len() <= 63 && is_host_label(label))
}

/// Accepts `local@domain` and `Name <local@domain>`, like Go's `mail.ParseAddress`.
fn is_email(text: &str) -> bool {
    let text = text.trim();
    let address = text.strip_suffix('>').and_then(|rest| rest.rsplit_once('<')).map_or(text, |(_, address)| address);
    let is_atom = |atom: &str| {
        !atom.is_empty()
            && atom.chars().all(|c| !c.is_ascii() || (c.is_ascii_graphic() && !"()<>[]:;@\\,\"".contains(c)))
    };
    let is_dot_atom = |text: &str| text.split('.').all(is_atom);
    let is_quoted = |text: &str| text.len() > 2 && text.starts_with('"') && text.ends_with('"');
    address
        .rsplit_once('@')
        .is_some_and(|(local, domain)| (is_dot_atom(local) || is_quoted(local)) && is_dot_atom(domain))
}

/// Accepts an absolute URI or an absolute path, like Go's `url.ParseRequestURI`.
fn is_request_uri(text: &str) -> bool {
    if text.chars().any(|c| c.is_ascii_control()) {
        return false;
    }
    let without_query = text.split('?').next().unwrap_or_default();
    let has_valid_escapes = without_query.split('%').skip(1).all(|rest| rest.get(..2).is_some_and(is_hex));
    let is_scheme = |scheme: &str| {
        scheme.starts_with(|c: char| c.is_ascii_alphabetic())
            && scheme.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
    };
    let Some((_, rest)) = without_query.split_once(':').filter(|(scheme, _)| is_scheme(scheme)) else {
        return text == "*" || (text.starts_with('/') && has_valid_escapes);
    };
    let Some(rest) = rest.strip_prefix("//") else { return !rest.starts_with('/') || has_valid_escapes };
    let host = rest.split('/').next().and_then(|authority| authority.rsplit('@').next()).unwrap_or_default();
    let port = host.rsplit(']').next().and_then(|rest| rest.rsplit_once(':')).map_or("", |(_, port)| port);
    has_valid_escapes
        && !host.contains([' ', '#', '\\', '^', '`', '{', '|', '}'])
        && port.bytes().all(|byte| byte.is_ascii_digit())
}

fn is_rgb_color(text: &str) -> bool {
    let Some(parts) = text.strip_prefix("rgb(").and_then(|rest| rest.strip_suffix(')')) else { return false };
    let is_part = |part: &str| part.parse::<u8>().is_ok_and(|value| value.to_string() == part);
    parts.split(',').count() == 3 && parts.split(',').map(str::trim).all(is_part)
}

/// Returns the digits of an ISBN of the given length. A final `X` stands for 10.
fn isbn_digits(text: &str, length: usize) -> Option<Vec<u32>> {
    let symbols = text.chars().filter(|c| *c != '-' && !c.is_ascii_whitespace()).take(length + 1).enumerate();
    let digit = |(index, c): (usize, char)| if (length, index, c) == (10, 9, 'X') { Some(10) } else { c.to_digit(10) };
    symbols.map(digit).collect::<Option<Vec<u32>>>().filter(|digits| digits.len() == length)
}

fn is_isbn10(text: &str) -> bool {
    let sum = |digits: Vec<u32>| digits.iter().zip(1..).map(|(digit, weight)| digit * weight).sum::<u32>();
    isbn_digits(text, 10).is_some_and(|digits| sum(digits).is_multiple_of(11))
}

fn is_isbn13(text: &str) -> bool {
    let weights = [1, 3].into_iter().cycle();
    let sum = |digits: Vec<u32>| digits.iter().zip(weights).map(|(digit, weight)| digit * weight).sum::<u32>();
    isbn_digits(text, 13).is_some_and(|digits| sum(digits).is_multiple_of(10))
}

fn is_credit_card(text: &str) -> bool {
    let digits: String = text.chars().filter(char::is_ascii_digit).collect();
    let luhn = |(index, digit): (usize, u32)| if index % 2 == 1 { digit * 2 / 10 + digit * 2 % 10 } else { digit };
    is_card_number(&digits)
        && digits.chars().rev().filter_map(|c| c.to_digit(10)).enumerate().map(luhn).sum::<u32>().is_multiple_of(10)
}

const SECOND: i64 = 1_000_000_000;
/// The units of a duration: their abbreviations, the prefix of their long names, and their nanoseconds.
const DURATION_UNITS: &[(&[&str], &str, i64)] = &[
    (&["ns"], "nano", 1),
    (&["us", "µs", "μs"], "micro", 1000),
    (&["ms"], "milli", 1_000_000),
    (&["s"], "sec", SECOND),
    (&["m"], "min", 60 * SECOND),
    (&["h", "hr"], "hour", 3600 * SECOND),
    (&["d"], "day", 86_400 * SECOND),
    (&["w", "wk"], "week", 604_800 * SECOND),
];

/// Parses a string of the format `duration` into nanoseconds. It is a Go duration such as `1.5h`, or contains amounts
/// with units, such as `3 days`. Upstream: `strfmt.ParseDuration`.
pub fn parse_duration(text: &str) -> Option<i64> {
    parse_go_duration(text).or_else(|| parse_amounts(text))
}

/// Splits a string after its longest prefix of matching characters.
fn split_prefix(text: &str, matches: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|c| !matches(c)).unwrap_or(text.len()))
}

fn parse_go_duration(text: &str) -> Option<i64> {
    let mut rest = text.strip_prefix(['-', '+']).unwrap_or(text);
    if rest.is_empty() || rest == "0" {
        return rest.parse().ok();
    }
    let mut total = 0_i64;
    while !rest.is_empty() {
        let (amount, tail) = split_prefix(rest, |c| c.is_ascii_digit() || c == '.');
        let (unit, tail) = split_prefix(tail, |c| !c.is_ascii_digit() && c != '.');
        let is_go_unit = |names: &[&str]| names.contains(&unit) && !matches!(unit, "hr" | "d" | "w" | "wk");
        let (.., nanoseconds) = DURATION_UNITS.iter().find(|(names, ..)| is_go_unit(names))?;
        let whole = amount.split('.').next().filter(|whole| !whole.is_empty()).unwrap_or("0").parse::<i64>().ok()?;
        let fraction = (amount.parse::<f64>().ok()?.fract() * *nanoseconds as f64).round() as i64;
        total = total.checked_add(whole.checked_mul(*nanoseconds)?)?.checked_add(fraction)?;
        rest = tail;
    }
    Some(if text.starts_with('-') { -total } else { total })
}

fn parse_amounts(text: &str) -> Option<i64> {
    let mut total = None::<i64>;
    let mut rest = text;
    while let Some(start) = rest.find(|c: char| c.is_ascii_digit()) {
        let (amount, tail) = split_prefix(rest.get(start..)?, |c| c.is_ascii_digit());
        let (unit, tail) = split_prefix(tail.trim_start(), |c| c.is_ascii_alphabetic() || c == 'µ');
        let unit = unit.to_ascii_lowercase();
        let known = DURATION_UNITS.iter().find(|(names, long, _)| names.contains(&&*unit) || unit.starts_with(long));
        if let Some((.., nanoseconds)) = known {
            total = Some(total.unwrap_or(0).saturating_add(amount.parse::<i64>().ok()?.saturating_mul(*nanoseconds)));
        }
        rest = tail;
    }
    total
}
