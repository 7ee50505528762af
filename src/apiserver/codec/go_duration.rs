//! The text form of Go's `time.Duration`, which `metav1.Duration` fields have in JSON.

/// Returns whether Go's `time.ParseDuration` accepts the text, such as `1m30s`.
pub fn is_valid(text: &str) -> bool {
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let text = text.strip_prefix(['+', '-']).unwrap_or(text);
    let mut units = text.split(is_numeric).filter(|unit| !unit.is_empty());
    let is_unit = |unit: &str| matches!(unit, "ns" | "us" | "µs" | "μs" | "ms" | "s" | "m" | "h");
    text == "0" || (text.starts_with(is_numeric) && !text.ends_with(is_numeric) && units.all(is_unit))
}

/// Formats a duration in nanoseconds as Go does, such as `1h2m3.5s`.
pub fn format(nanos: i64) -> String {
    let total = nanos.unsigned_abs();
    let sign = if nanos < 0 { "-" } else { "" };
    if total < 1_000_000_000 {
        let (value, unit) = match total {
            0 => return "0s".into(),
            1..1_000 => (total as f64, "ns"),
            1_000..1_000_000 => (total as f64 / 1e3, "µs"),
            _ => (total as f64 / 1e6, "ms"),
        };
        return format!("{sign}{value}{unit}");
    }
    let hours = total / 3_600_000_000_000;
    let minutes = total / 60_000_000_000 % 60;
    let seconds = (total % 60_000_000_000) as f64 / 1e9;
    match (hours, minutes) {
        (0, 0) => format!("{sign}{seconds}s"),
        (0, _) => format!("{sign}{minutes}m{seconds}s"),
        _ => format!("{sign}{hours}h{minutes}m{seconds}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_print_as_in_go() {
        for (nanos, want) in [
            (0, "0s"),
            (1_500_000, "1.5ms"),
            (30_000_000_000, "30s"),
            (90_000_000_000, "1m30s"),
            (3_600_000_000_000, "1h0m0s"),
            (-2_000_000_000, "-2s"),
        ] {
            assert_eq!(format(nanos), want);
        }
    }
}
