//! Chaos testing: faults and workloads against a real cluster ([`run`]), and a deterministic simulation of the control
//! plane in virtual time ([`sim`]). Checkers verify the results of both.
//!
//! **Invariant:** a failing run prints its seed, and the seed alone determines the faults of a run.

mod controllers;
pub mod generator;
mod probes;
mod random;
pub mod run;
pub mod sim;

pub use random::SeededRng;

use std::time::Duration;

/// Parses a duration in seconds or minutes, such as `60s` or `10m`.
///
/// # Errors
/// Fails if the text has any other format.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let end = text.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(text.len());
    let number: u64 = text[..end].parse().map_err(|_| "write for example 60s or 10m".to_owned())?;
    match &text[end..] {
        "s" => Ok(Duration::from_secs(number)),
        "m" => Ok(Duration::from_secs(number * 60)),
        _ => Err("write for example 60s or 10m".to_owned()),
    }
}
