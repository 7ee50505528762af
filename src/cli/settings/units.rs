//! Parses the values of settings: durations, sizes, CPU amounts and addresses. The meaning of a value is defined in the
//! settings table.

use std::net::SocketAddr;
use std::time::Duration;

use objects::names;

/// The type of a setting's value, which determines its syntax.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SettingType {
    Text,
    OneOf(&'static [&'static str]),
    /// A duration, such as `40ms`, `5s`, `5m` or `1h`.
    Duration,
    /// A size in bytes, such as `64MiB`, `1.5GiB` or `10MB`.
    Size,
    Count,
    /// A whole percentage, such as `85%`.
    Percent,
    /// A number of CPU cores, such as `2`, `1.5` or `500m`.
    Cpu,
    /// A socket address, such as `0.0.0.0:6443`.
    Address,
    /// An IPv4 CIDR range, such as `10.244.0.0/16`.
    Cidr,
    /// An IPv4 address, such as `192.0.2.5`.
    Ip,
    /// A list of IPv4 address ranges, such as `192.0.2.10-20,192.0.2.64/28`.
    Ranges,
    /// A list of upstream DNS servers with optional stub domains, such as `corp.example=10.0.0.53,9.9.9.9`.
    Forwardings,
    /// A list of node labels, such as `disk=ssd,rack=7`.
    Labels,
    LabelValue,
    /// A list of DNS names and IP addresses, such as `api.example.com,203.0.113.5`. The flag may be repeated, and the
    /// file may have a YAML list.
    Hosts,
}

impl SettingType {
    /// Returns the value placeholder for `--help`.
    pub fn value_name(self) -> &'static str {
        match self {
            SettingType::Text => "TEXT",
            SettingType::OneOf(_) => "WORD",
            SettingType::Duration => "DURATION",
            SettingType::Size => "SIZE",
            SettingType::Count => "NUMBER",
            SettingType::Percent => "PERCENT",
            SettingType::Cpu => "CORES",
            SettingType::Address => "ADDRESS",
            SettingType::Cidr => "CIDR",
            SettingType::Ip => "IP",
            SettingType::Ranges => "RANGES",
            SettingType::Forwardings => "SERVERS",
            SettingType::Labels => "LABELS",
            SettingType::LabelValue => "NAME",
            SettingType::Hosts => "HOST",
        }
    }

    /// Returns a valid example value, for error messages.
    pub fn example(self) -> &'static str {
        match self {
            SettingType::Text => "info",
            SettingType::OneOf(words) => words[0],
            SettingType::Duration => "5s",
            SettingType::Size => "64MiB",
            SettingType::Count => "110",
            SettingType::Percent => "85%",
            SettingType::Cpu => "1.5",
            SettingType::Address => "0.0.0.0:6443",
            SettingType::Cidr => "10.244.0.0/16",
            SettingType::Ip => "192.0.2.5",
            SettingType::Ranges => "192.0.2.10-20",
            SettingType::Forwardings => "corp.example=10.0.0.53,9.9.9.9",
            SettingType::Labels => "disk=ssd,rack=7",
            SettingType::LabelValue => "west-1",
            SettingType::Hosts => "api.example.com,203.0.113.5",
        }
    }

    /// Checks that `text` is a valid value of this type.
    ///
    /// # Errors
    /// Returns the reason why it is invalid.
    pub fn check(self, text: &str) -> Result<(), String> {
        match self {
            SettingType::Text if text.is_empty() => Err("it is empty".to_owned()),
            SettingType::Text => Ok(()),
            SettingType::OneOf(words) if words.contains(&text) => Ok(()),
            SettingType::OneOf(words) => Err(format!("it must be one of {}", words.join(", "))),
            SettingType::Duration => duration(text).map(drop),
            SettingType::Size => size(text).map(drop),
            SettingType::Count => text.parse::<u64>().map(drop).map_err(|_| "it must be a whole number".to_owned()),
            SettingType::Percent => percent(text).map(drop),
            SettingType::Cpu => cpu(text).map(drop),
            SettingType::Address => {
                text.parse::<SocketAddr>().map(drop).map_err(|_| "it must be an address and a port".to_owned())
            }
            SettingType::Cidr => cidr(text),
            SettingType::Ip => {
                text.parse::<std::net::Ipv4Addr>().map(drop).map_err(|_| "it must be an IPv4 address".to_owned())
            }
            SettingType::Ranges => text.parse::<control::network::Ipv4Ranges>().map(drop),
            SettingType::Forwardings => text.parse::<control::network::DnsForwarders>().map(drop),
            SettingType::Labels => labels(text).map(drop),
            SettingType::Hosts => hosts(text).map(drop),
            SettingType::LabelValue => names::label_value(text).pop().map_or(Ok(()), Err),
        }
    }
}

/// Parses comma-separated `name=value` labels, and rejects those that a node may not set on itself.
pub fn labels(text: &str) -> Result<std::collections::BTreeMap<String, String>, String> {
    let label = |pair: &str| {
        let (name, value) = pair.trim().split_once('=').ok_or_else(|| format!("{pair:?} is not name=value"))?;
        if !names::is_kubelet_label(name) {
            return Err(format!("no node may set {name} on itself, `kubectl label node` does"));
        }
        let wrong = names::qualified_name(name).pop().or_else(|| names::label_value(value).pop());
        wrong.map_or(Ok((name.to_owned(), value.to_owned())), Err)
    };
    text.split(',').map(label).collect()
}

/// Parses IP addresses and DNS names, which may start with `*.`, between commas. Names are returned in lower case.
pub fn hosts(text: &str) -> Result<Vec<String>, String> {
    let host = |given: &str| {
        let host = given.trim().to_ascii_lowercase();
        let name = host.strip_prefix("*.").unwrap_or(&host);
        // A mistyped address such as 10.0.0.256 has the form of a DNS name.
        let is_numeric = name.rsplit('.').next().is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
        if host.parse::<std::net::IpAddr>().is_ok() || (!is_numeric && names::subdomain(name).is_empty()) {
            Ok(host)
        } else {
            Err(format!("{given:?} is neither an IP address nor a DNS name (give no scheme and no port)"))
        }
    };
    text.split(',').map(host).collect()
}

/// Splits `1.5GiB` into 1.5 and `GiB`.
fn number(text: &str) -> Result<(f64, &str), String> {
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let value = text[..end].parse::<f64>().map_err(|_| "it must begin with a number".to_owned())?;
    Ok((value, text[end..].trim()))
}

/// Parses a positive duration with the unit `ms`, `s`, `m`, `h` or `d`.
///
/// # Errors
/// Returns the reason why the text is invalid.
pub fn duration(text: &str) -> Result<Duration, String> {
    let (value, unit) = number(text)?;
    let seconds = match unit {
        "ms" => value / 1000.0,
        "s" => value,
        "m" => value * 60.0,
        "h" => value * 3600.0,
        "d" => value * 86_400.0,
        "" => return Err("a duration needs a unit: ms, s, m, h or d".to_owned()),
        other => return Err(format!("`{other}` is not a unit of time (ms, s, m, h, d)")),
    };
    let duration = Duration::try_from_secs_f64(seconds).map_err(|_| "it is too long".to_owned())?;
    if duration.is_zero() {
        return Err("it must be above zero".to_owned());
    }
    Ok(duration)
}

/// Parses a size with a decimal or binary unit, such as `10MB` or `1.5GiB`, into bytes.
///
/// # Errors
/// Returns the reason why the text is invalid.
pub fn size(text: &str) -> Result<u64, String> {
    let (value, unit) = number(text)?;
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
        "" => return Err("a size needs a unit: MiB, GiB, MB, GB".to_owned()),
        other => return Err(format!("`{other}` is not a unit of size (MiB, GiB, MB, GB)")),
    };
    let bytes = value * factor;
    if !(1.0..9e18).contains(&bytes) {
        return Err("it is out of range".to_owned());
    }
    Ok(bytes as u64)
}

/// Parses a whole percentage from `0%` to `100%`.
///
/// # Errors
/// Returns the reason why the text is invalid.
pub fn percent(text: &str) -> Result<u64, String> {
    let number = text.strip_suffix('%').ok_or("it needs a percent sign")?;
    number.parse().ok().filter(|number| *number <= 100).ok_or_else(|| "it must be a whole number up to 100%".to_owned())
}

/// Parses a CPU amount, such as `1.5` or `500m`, into millicores.
pub fn cpu(text: &str) -> Result<u64, String> {
    let (value, unit) = number(text)?;
    let milli = match unit {
        "" => value * 1000.0,
        "m" => value,
        other => return Err(format!("`{other}` is not a unit of cores (none, or m for thousandths)")),
    };
    if !(1.0..1e9).contains(&milli) {
        return Err("it is out of range".to_owned());
    }
    Ok(milli as u64)
}

fn cidr(text: &str) -> Result<(), String> {
    let wrong = || "it must be an IPv4 range such as 10.244.0.0/16".to_owned();
    let (address, length) = text.split_once('/').ok_or_else(wrong)?;
    let address: std::net::Ipv4Addr = address.parse().map_err(|_| wrong())?;
    let length: u32 = length.parse().map_err(|_| wrong())?;
    if !(8..=28).contains(&length) {
        return Err("its length must be between /8 and /28".to_owned());
    }
    if u32::from(address) << length != 0 {
        return Err(format!("{address} has bits set beyond /{length}"));
    }
    Ok(())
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
        for (unit, text) in [
            (SettingType::Duration, "5"),
            (SettingType::Duration, "0s"),
            (SettingType::Duration, "5 parsecs"),
            (SettingType::Size, "64"),
            (SettingType::Size, "-1MiB"),
            (SettingType::Cpu, "0"),
            (SettingType::Cidr, "10.244.0.1/16"),
            (SettingType::Cidr, "10.244.0.0"),
            (SettingType::Address, "6443"),
            (SettingType::Count, "1.5"),
        ] {
            assert!(unit.check(text).is_err(), "{text}");
        }
    }
}
