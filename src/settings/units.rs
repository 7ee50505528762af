//! The parsers for the values of settings: durations, sizes, CPU amounts, addresses and names.
//!
//! Each parser fails with an [`InvalidSettingValue`] if the text does not have the form that its comment describes.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use ipnet::IpNet;
use objects::ip::DualCidr;
use objects::names;

use crate::PodSecurityLevel;
use crate::network::{Cidrs, DnsUpstreams, IpRanges};

/// The longest duration, which can be added to any time without an overflow.
const MAX_DURATION: Duration = Duration::from_secs(200 * 365 * 86_400);
const NOT_ROUTABLE: &str = "IPv6 addresses must be global (2000::/3) or unique local (fc00::/7)";

/// The error for a text that is not a valid value of a setting or flag.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct InvalidSettingValue {
    /// The reason why the text is not a valid value.
    pub reason: String,
    /// A valid value of the same type.
    pub example: &'static str,
}

fn invalid(reason: impl ToString, example: &'static str) -> InvalidSettingValue {
    InvalidSettingValue { reason: reason.to_string(), example }
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoggingFormat {
    /// One line of text per event.
    Text,
    /// One JSON object per event.
    Json,
}

/// Parses `text` or `json`.
pub(super) fn logging_format(text: &str) -> Result<LoggingFormat, InvalidSettingValue> {
    Ok(if one_of(text, &["text", "json"])? == "json" { LoggingFormat::Json } else { LoggingFormat::Text })
}

/// Accepts `on` and `off`.
pub(super) fn on_or_off(text: &str) -> Result<String, InvalidSettingValue> {
    one_of(text, &["on", "off"])
}

/// Parses `true` or `false`.
pub(super) fn boolean(text: &str) -> Result<bool, InvalidSettingValue> {
    Ok(one_of(text, &["true", "false"])? == "true")
}

/// Parses the name of a pod network mode.
pub(super) fn pod_network(text: &str) -> Result<String, InvalidSettingValue> {
    one_of(text, &["auto", "routes", "vxlan", "wireguard", "cloud", "none"])
}

/// Parses the name of a Pod Security level.
pub(super) fn pod_security_level(text: &str) -> Result<PodSecurityLevel, InvalidSettingValue> {
    PodSecurityLevel::parse(text)
        .ok_or_else(|| invalid("it must be one of privileged, baseline, restricted", "baseline"))
}

/// Accepts an absolute path, or `s3://bucket/folder`.
pub(super) fn snapshot_destination(text: &str) -> Result<String, InvalidSettingValue> {
    let is_valid = match text.strip_prefix("s3://") {
        Some(rest) => rest.trim_end_matches('/').split('/').all(|part| !matches!(part, "" | "." | "..")),
        None => text.starts_with('/') && !text.contains("://"),
    };
    if !is_valid || text.contains(char::is_control) {
        return Err(invalid("it is neither an absolute path nor s3://bucket/folder", "/mnt/backups"));
    }
    Ok(text.to_owned())
}

fn one_of(text: &str, words: &[&'static str]) -> Result<String, InvalidSettingValue> {
    if !words.contains(&text) {
        return Err(invalid(format!("it must be one of {}", words.join(", ")), words[0]));
    }
    Ok(text.to_owned())
}

/// Accepts any text that is not empty.
pub(super) fn text(text: &str) -> Result<String, InvalidSettingValue> {
    if text.is_empty() { Err(invalid("it is empty", "info")) } else { Ok(text.to_owned()) }
}

/// Accepts `LEVEL` and `COMPONENT=LEVEL`, separated by commas. The logger would take a misspelled level for the name of
/// a component, and log nothing.
pub(super) fn log_filter(filter: &str) -> Result<String, InvalidSettingValue> {
    let filter = text(filter)?;
    for directive in filter.split(',') {
        let (component, level) = directive.split_once('=').unwrap_or(("all", directive));
        if component.is_empty() || !component.chars().all(|c| c.is_ascii_alphanumeric() || "_:-".contains(c)) {
            return Err(invalid(format!("{component:?} is not the name of a component"), "info,consensus=debug"));
        }
        one_of(&level.to_ascii_lowercase(), &["info", "off", "error", "warn", "debug", "trace"])?;
    }
    Ok(filter)
}

/// Accepts an `https://` URL without a user.
pub(super) fn https_url(text: &str) -> Result<String, InvalidSettingValue> {
    let authority = text.parse::<http::Uri>().ok().and_then(|url| url.into_parts().authority);
    if !text.starts_with("https://") || authority.is_none_or(|authority| authority.as_str().contains('@')) {
        return Err(invalid("it must be an https:// URL", "https://acme-v02.api.letsencrypt.org/directory"));
    }
    Ok(text.to_owned())
}

/// Accepts one email address that needs no escaping in a `mailto:` URL.
pub(super) fn email(text: &str) -> Result<String, InvalidSettingValue> {
    let (user, domain) = text.split_once('@').unwrap_or_default();
    let is_plain = user.chars().all(|letter| letter.is_ascii_alphanumeric() || ".+-_'".contains(letter));
    if user.is_empty() || !is_plain || !names::subdomain(&domain.to_ascii_lowercase()).is_empty() {
        return Err(invalid("it must be one email address", "admin@example.com"));
    }
    Ok(text.to_owned())
}

/// Accepts any path that is not empty.
pub(super) fn path(text: &str) -> Result<PathBuf, InvalidSettingValue> {
    if text.is_empty() { Err(invalid("it is empty", "/srv/hactl")) } else { Ok(text.into()) }
}

/// Accepts an absolute path, which means the same in a command and in the systemd unit.
pub(super) fn absolute_path(text: &str) -> Result<PathBuf, InvalidSettingValue> {
    if text.starts_with('/') { Ok(text.into()) } else { Err(invalid("it must be an absolute path", "/srv/hactl")) }
}

/// Parses a whole number that fits into `T`.
pub(super) fn count<T: FromStr>(text: &str) -> Result<T, InvalidSettingValue> {
    text.parse().map_err(|_| invalid("it must be a whole number", "110"))
}

/// Parses a socket address, such as `0.0.0.0:6443`.
pub(super) fn socket_address(text: &str) -> Result<SocketAddr, InvalidSettingValue> {
    text.parse().map_err(|_| invalid("it must be an address and a port", "0.0.0.0:6443 or [::]:6443"))
}

/// Parses an IPv4 address, or a routable IPv6 address.
pub(super) fn ip(text: &str) -> Result<IpAddr, InvalidSettingValue> {
    const EXAMPLE: &str = "192.0.2.5";
    let address: IpAddr = text.trim().parse().map_err(|_| invalid("it must be an IP address", EXAMPLE))?;
    if is_special_ipv6(address) && !address.is_loopback() {
        return Err(invalid(NOT_ROUTABLE, EXAMPLE));
    }
    Ok(address)
}

/// Returns whether this is an IPv6 address that is neither global nor unique local, such as a link-local or an
/// IPv4-mapped one.
pub fn is_special_ipv6(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if !matches!(address.octets()[0], 0x20..=0x3f | 0xfc | 0xfd))
}

/// Parses address ranges, such as `192.0.2.10-20,192.0.2.64/28`.
pub(super) fn ranges(text: &str) -> Result<IpRanges, InvalidSettingValue> {
    text.parse::<IpRanges>().map_err(|reason| invalid(reason, "192.0.2.10-20"))
}

/// Parses a list of CIDR ranges and addresses.
pub(super) fn cidrs(text: &str) -> Result<Cidrs, InvalidSettingValue> {
    text.parse::<Cidrs>().map_err(|reason| invalid(reason, "192.0.2.0/24,198.51.100.7"))
}

/// Parses upstream DNS servers with optional stub domains.
pub(super) fn forwarders(text: &str) -> Result<DnsUpstreams, InvalidSettingValue> {
    text.parse::<DnsUpstreams>().map_err(|reason| invalid(reason, "corp.example=10.0.0.53,9.9.9.9"))
}

/// Parses the value of a Kubernetes label.
pub(super) fn label_value(text: &str) -> Result<String, InvalidSettingValue> {
    names::label_value(text).pop().map_or(Ok(text.to_owned()), |reason| Err(invalid(reason, "west-1")))
}

/// Parses comma-separated `name=value` labels, and rejects those that a node may not set on itself.
pub(super) fn labels(text: &str) -> Result<BTreeMap<String, String>, InvalidSettingValue> {
    const EXAMPLE: &str = "disk=ssd,rack=7";
    let label = |pair: &str| {
        let (name, value) =
            pair.trim().split_once('=').ok_or_else(|| invalid(format!("{pair:?} is not name=value"), EXAMPLE))?;
        if !names::is_kubelet_label(name) {
            return Err(invalid(format!("no node may set {name} on itself, `kubectl label node` does"), EXAMPLE));
        }
        let reason = names::qualified_name(name).pop().or_else(|| names::label_value(value).pop());
        reason.map_or(Ok((name.to_owned(), value.to_owned())), |reason| Err(invalid(reason, EXAMPLE)))
    };
    text.split(',').map(label).collect()
}

/// Parses an IP address, or a DNS name that may start with `*.`. Names are returned in lower case.
pub(super) fn host(text: &str) -> Result<String, InvalidSettingValue> {
    let host = text.trim().to_ascii_lowercase();
    let name = host.trim_prefix("*.");
    // A mistyped address such as 10.0.0.256 has the form of a DNS name.
    let is_numeric = name.rsplit('.').next().is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
    if host.parse::<IpAddr>().is_ok() || (!is_numeric && names::subdomain(name).is_empty()) {
        return Ok(host);
    }
    let reason = format!("{text:?} is neither an IP address nor a DNS name (give no scheme and no port)");
    Err(invalid(reason, "api.example.com,203.0.113.5"))
}

/// Splits `1.5GiB` into 1.5 and `GiB`.
fn number<'a>(text: &'a str, example: &'static str) -> Result<(f64, &'a str), InvalidSettingValue> {
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let value = text[..end].parse::<f64>().map_err(|_| invalid("it must begin with a number", example))?;
    Ok((value, text[end..].trim()))
}

/// Parses a positive duration with the unit `ms`, `s`, `m`, `h` or `d`.
///
/// # Errors
/// Fails if the number or the unit is missing, or the duration is zero or too long.
pub fn duration(text: &str) -> Result<Duration, InvalidSettingValue> {
    const EXAMPLE: &str = "5s";
    let (value, unit) = number(text, EXAMPLE)?;
    let seconds = match unit {
        "ms" => value / 1000.0,
        "s" => value,
        "m" => value * 60.0,
        "h" => value * 3600.0,
        "d" => value * 86_400.0,
        "" => return Err(invalid("a duration needs a unit: ms, s, m, h or d", EXAMPLE)),
        other => return Err(invalid(format!("`{other}` is not a unit of time (ms, s, m, h, d)"), EXAMPLE)),
    };
    let duration = Duration::try_from_secs_f64(seconds).map_err(|_| invalid("it is too long", EXAMPLE))?;
    if duration > MAX_DURATION {
        return Err(invalid("it is too long", EXAMPLE));
    }
    if duration.is_zero() {
        return Err(invalid("it must be above zero", EXAMPLE));
    }
    Ok(duration)
}

/// Parses a positive duration, or `off` as zero.
pub(super) fn duration_or_off(text: &str) -> Result<Duration, InvalidSettingValue> {
    if text == "off" {
        return Ok(Duration::ZERO);
    }
    duration(text).map_err(|error| invalid(error.reason, "12h or off"))
}

/// Like [`duration_or_off`], and also accepts `0` with or without a unit.
pub(super) fn duration_or_zero(text: &str) -> Result<Duration, InvalidSettingValue> {
    if text.trim_end_matches(['s', 'm', 'h', 'd']) == "0" { Ok(Duration::ZERO) } else { duration_or_off(text) }
}

/// Parses a size with a decimal or binary unit, such as `10MB` or `1.5GiB`, into bytes.
pub(super) fn size(text: &str) -> Result<u64, InvalidSettingValue> {
    const EXAMPLE: &str = "64MiB";
    let (value, unit) = number(text, EXAMPLE)?;
    let factor = match unit {
        "B" => 1.0,
        "kB" | "KB" => 1e3,
        "MB" => 1e6,
        "GB" => 1e9,
        "TB" => 1e12,
        "KiB" | "Ki" => 1024.0,
        "MiB" | "Mi" => 1024.0 * 1024.0,
        "GiB" | "Gi" => 1024.0 * 1024.0 * 1024.0,
        "TiB" | "Ti" => 1024.0 * 1024.0 * 1024.0 * 1024.0,
        "" => return Err(invalid("a size needs a unit: MiB, GiB, MB, GB", EXAMPLE)),
        other => return Err(invalid(format!("`{other}` is not a unit of size (MiB, GiB, MB, GB)"), EXAMPLE)),
    };
    let bytes = value * factor;
    if !(1.0..9e18).contains(&bytes) {
        return Err(invalid("it is out of range", EXAMPLE));
    }
    Ok(bytes as u64)
}

/// Parses a whole percentage from `0%` to `100%`.
pub(super) fn percent(text: &str) -> Result<u64, InvalidSettingValue> {
    const EXAMPLE: &str = "85%";
    match text.strip_suffix('%').map(str::parse::<u64>) {
        Some(Ok(number @ 0..=100)) => Ok(number),
        Some(_) => Err(invalid("it must be a whole number up to 100%", EXAMPLE)),
        None => Err(invalid("it needs a percent sign", EXAMPLE)),
    }
}

/// Parses a CPU amount, such as `1.5` or `500m`, into millicores.
pub(super) fn cpu(text: &str) -> Result<u64, InvalidSettingValue> {
    const EXAMPLE: &str = "1.5";
    let (value, unit) = number(text, EXAMPLE)?;
    let millis = match unit {
        "" => value * 1000.0,
        "m" => value,
        other => {
            return Err(invalid(format!("`{other}` is not a unit of cores (none, or m for thousandths)"), EXAMPLE));
        }
    };
    if !(1.0..1e9).contains(&millis) {
        return Err(invalid("it is out of range", EXAMPLE));
    }
    Ok(millis as u64)
}

/// Parses the ranges of pods.
pub(super) fn pod_cidr(text: &str) -> Result<DualCidr, InvalidSettingValue> {
    dual_cidr(text, 32..=112, "10.244.0.0/16 or 10.244.0.0/16,fd00:10:244::/56")
}

/// Parses the ranges of Services.
pub(super) fn service_cidr(text: &str) -> Result<DualCidr, InvalidSettingValue> {
    dual_cidr(text, 64..=124, "10.96.0.0/16 or 10.96.0.0/16,fd00:10:96::/112")
}

/// Parses an IPv4 range from /8 to /28, and optionally an IPv6 range with one of `ipv6_lengths`.
fn dual_cidr(
    text: &str,
    ipv6_lengths: RangeInclusive<u8>,
    example: &'static str,
) -> Result<DualCidr, InvalidSettingValue> {
    let ranges = text.parse::<DualCidr>().map_err(|reason| invalid(reason, example))?;
    for (part, lengths) in text.split(',').zip([8..=28, ipv6_lengths]) {
        // A `DualCidr` has lost the host bits, which are a sign of a mistake.
        let range = part.trim().parse::<IpNet>().map_err(|reason| invalid(reason, example))?;
        if !lengths.contains(&range.prefix_len()) {
            let reason = format!("the length of {range} must be between /{} and /{}", lengths.start(), lengths.end());
            return Err(invalid(reason, example));
        }
        if range != range.trunc() {
            return Err(invalid(format!("{} has bits set beyond /{}", range.addr(), range.prefix_len()), example));
        }
        if is_special_ipv6(range.addr()) {
            return Err(invalid(NOT_ROUTABLE, example));
        }
    }
    Ok(ranges)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_with_units() {
        assert_eq!(duration("40ms"), Ok(Duration::from_millis(40)));
        assert_eq!(duration("1.5h"), Ok(Duration::from_secs(5400)));
        assert_eq!(size("1.5MiB"), Ok(1_572_864));
        assert_eq!(size("2GB"), Ok(2_000_000_000));
        assert_eq!(cpu("500m"), Ok(500));
        assert_eq!(cpu("1.5"), Ok(1500));
    }

    #[test]
    fn invalid_values_are_rejected() {
        assert!(["5", "0s", "5 parsecs"].into_iter().all(|text| duration(text).is_err()));
        assert!(["64", "-1MiB"].into_iter().all(|text| size(text).is_err()));
        assert!(["10.244.0.1/16", "10.244.0.0"].into_iter().all(|text| pod_cidr(text).is_err()));
        assert!(cpu("0").is_err() && socket_address("6443").is_err() && count::<u64>("1.5").is_err());
    }
}
