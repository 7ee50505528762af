//! How values of settings are written: durations, sizes, cores, addresses. Parsing only; what a value means is the table's.

use std::net::SocketAddr;
use std::time::Duration;

use objects::names;

/// The form of a setting's value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unit {
    Text,
    OneOf(&'static [&'static str]),
    /// `40ms`, `5s`, `5m`, `1h`.
    Duration,
    /// `64MiB`, `1.5GiB`, `10MB`.
    Size,
    Count,
    /// `85%`.
    Percent,
    /// `2`, `1.5`, `500m`.
    Cpu,
    /// `0.0.0.0:6443`.
    Address,
    /// `10.244.0.0/16`.
    Cidr,
    /// `192.0.2.5`.
    Ip,
    /// `192.0.2.10-20,192.0.2.64/28`.
    Ranges,
    /// `corp.example=10.0.0.53,9.9.9.9`.
    Forwardings,
    /// `disk=ssd,rack=7`.
    Labels,
    LabelValue,
    /// `api.example.com,203.0.113.5`. The flag may be repeated, and the file may have a list.
    Hosts,
}

impl Unit {
    /// The placeholder in `--help`.
    pub fn word(self) -> &'static str {
        match self {
            Unit::Text => "TEXT",
            Unit::OneOf(_) => "WORD",
            Unit::Duration => "DURATION",
            Unit::Size => "SIZE",
            Unit::Count => "NUMBER",
            Unit::Percent => "PERCENT",
            Unit::Cpu => "CORES",
            Unit::Address => "ADDRESS",
            Unit::Cidr => "CIDR",
            Unit::Ip => "IP",
            Unit::Ranges => "RANGES",
            Unit::Forwardings => "SERVERS",
            Unit::Labels => "LABELS",
            Unit::LabelValue => "NAME",
            Unit::Hosts => "HOST",
        }
    }

    pub fn example(self) -> &'static str {
        match self {
            Unit::Text => "info",
            Unit::OneOf(words) => words[0],
            Unit::Duration => "5s",
            Unit::Size => "64MiB",
            Unit::Count => "110",
            Unit::Percent => "85%",
            Unit::Cpu => "1.5",
            Unit::Address => "0.0.0.0:6443",
            Unit::Cidr => "10.244.0.0/16",
            Unit::Ip => "192.0.2.5",
            Unit::Ranges => "192.0.2.10-20",
            Unit::Forwardings => "corp.example=10.0.0.53,9.9.9.9",
            Unit::Labels => "disk=ssd,rack=7",
            Unit::LabelValue => "west-1",
            Unit::Hosts => "api.example.com,203.0.113.5",
        }
    }

    pub fn check(self, text: &str) -> Result<(), String> {
        match self {
            Unit::Text if text.is_empty() => Err("it is empty".to_owned()),
            Unit::Text => Ok(()),
            Unit::OneOf(words) if words.contains(&text) => Ok(()),
            Unit::OneOf(words) => Err(format!("it must be one of {}", words.join(", "))),
            Unit::Duration => duration(text).map(drop),
            Unit::Size => size(text).map(drop),
            Unit::Count => text.parse::<u64>().map(drop).map_err(|_| "it must be a whole number".to_owned()),
            Unit::Percent => percent(text).map(drop),
            Unit::Cpu => cpu(text).map(drop),
            Unit::Address => {
                text.parse::<SocketAddr>().map(drop).map_err(|_| "it must be an address and a port".to_owned())
            }
            Unit::Cidr => cidr(text),
            Unit::Ip => {
                text.parse::<std::net::Ipv4Addr>().map(drop).map_err(|_| "it must be an IPv4 address".to_owned())
            }
            Unit::Ranges => text.parse::<control::network::Ranges>().map(drop),
            Unit::Forwardings => text.parse::<control::network::Forwardings>().map(drop),
            Unit::Labels => labels(text).map(drop),
            Unit::Hosts => hosts(text).map(drop),
            Unit::LabelValue => names::label_value(text).pop().map_or(Ok(()), Err),
        }
    }
}

/// Those that a node may set on itself.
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

pub fn duration(text: &str) -> Result<Duration, String> {
    let (value, unit) = number(text)?;
    let seconds = match unit {
        "ms" => value / 1000.0,
        "s" => value,
        "m" => value * 60.0,
        "h" => value * 3600.0,
        "d" => value * 86_400.0,
        "" => return Err("a duration needs a unit: ms, s, m, h or d".to_owned()),
        other => return Err(format!("`{other}` is no unit of time (ms, s, m, h, d)")),
    };
    let duration = Duration::try_from_secs_f64(seconds).map_err(|_| "it is too long".to_owned())?;
    if duration.is_zero() {
        return Err("it must be above zero".to_owned());
    }
    Ok(duration)
}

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
        other => return Err(format!("`{other}` is no unit of size (MiB, GiB, MB, GB)")),
    };
    let bytes = value * factor;
    if !(1.0..9e18).contains(&bytes) {
        return Err("it is out of range".to_owned());
    }
    Ok(bytes as u64)
}

pub fn percent(text: &str) -> Result<u64, String> {
    let number = text.strip_suffix('%').ok_or("it needs a percent sign")?;
    number.parse().ok().filter(|number| *number <= 100).ok_or_else(|| "it must be a whole number up to 100%".to_owned())
}

/// Thousandths of a core.
pub fn cpu(text: &str) -> Result<u64, String> {
    let (value, unit) = number(text)?;
    let milli = match unit {
        "" => value * 1000.0,
        "m" => value,
        other => return Err(format!("`{other}` is no unit of cores (none, or m for thousandths)")),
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
    fn refusals() {
        for (unit, text) in [
            (Unit::Duration, "5"),
            (Unit::Duration, "0s"),
            (Unit::Duration, "5 parsecs"),
            (Unit::Size, "64"),
            (Unit::Size, "-1MiB"),
            (Unit::Cpu, "0"),
            (Unit::Cidr, "10.244.0.1/16"),
            (Unit::Cidr, "10.244.0.0"),
            (Unit::Address, "6443"),
            (Unit::Count, "1.5"),
        ] {
            assert!(unit.check(text).is_err(), "{text}");
        }
    }
}
