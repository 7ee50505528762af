//! The parsing of flags that all benchmarks share.

use std::time::Duration;

use daemon::settings::units::{self, InvalidSettingValue};

/// Parses a positive duration flag: a number of seconds, or a value with a unit such as `10s`.
pub fn duration(text: &str) -> Result<Duration, InvalidSettingValue> {
    match text.parse::<u32>() {
        Ok(seconds) if seconds > 0 => Ok(Duration::from_secs(u64::from(seconds))),
        Ok(_) => Err(InvalidSettingValue { reason: "it must be above zero".to_owned(), example: "10s" }),
        Err(_) => units::duration(text),
    }
}
