//! Kubernetes quantities (`100m`, `1.5Gi`, `2e3`): exact arithmetic and the canonical form.
//!
//! A value is stored as nano units in an `i128`. As in Kubernetes, finer values are rounded away from zero and larger
//! ones are capped at 2^63-1. No floating point is used.

use std::cmp::Ordering;
use std::ops::{Add, AddAssign, Sub, SubAssign};

const NANO: i128 = 1_000_000_000;
const MILLI: i128 = 1_000_000;
const MAX_NANOS: i128 = i64::MAX as i128 * NANO;

/// The reason why a text is not a quantity. The messages are those of Kubernetes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QuantityError {
    /// The text is not a number with a suffix.
    #[error("quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'")]
    InvalidFormat,
    /// The suffix is neither a known unit nor an exponent.
    #[error("unable to parse quantity's suffix")]
    InvalidSuffix,
    /// The number before the suffix cannot be parsed.
    #[error("unable to parse numeric part of quantity")]
    InvalidNumber,
}

/// The suffix family used to print a quantity. A parsed quantity keeps the family it was written in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuantityFormat {
    /// Powers of 1024, with suffixes such as `Ki` and `Mi`.
    Binary,
    /// Powers of 1000, with suffixes such as `m`, `k` and `M`.
    Decimal,
    /// Powers of ten, with suffixes such as `e3` and `e6`.
    Exponent,
}

/// An exact resource amount, like Kubernetes' `resource.Quantity`. Compares by value and prints in canonical form.
#[derive(Clone, Copy, Debug)]
pub struct Quantity {
    nano: i128,
    format: QuantityFormat,
}

impl Quantity {
    /// The zero quantity, in decimal format.
    pub const ZERO: Quantity = Quantity { nano: 0, format: QuantityFormat::Decimal };

    /// Parses a quantity such as `100m`, `1.5Gi` or `2e3`.
    ///
    /// # Errors
    /// Fails if the text is malformed.
    pub fn parse(text: &str) -> Result<Self, QuantityError> {
        let (negative, unsigned) = match text.as_bytes().first() {
            Some(b'-') => (true, &text[1..]),
            Some(b'+') => (false, &text[1..]),
            Some(_) => (false, text),
            None => return Err(QuantityError::InvalidFormat),
        };
        let digits_end = unsigned.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(unsigned.len());
        let (number, suffix) = unsigned.split_at(digits_end);
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if fraction.contains('.') || (whole.is_empty() && fraction.is_empty()) {
            return Err(QuantityError::InvalidFormat);
        }
        let (format, base, exponent) = parse_suffix(suffix)?;
        let magnitude = scale(whole, fraction, base, exponent)?.min(MAX_NANOS);
        Ok(Self { nano: if negative { -magnitude } else { magnitude }, format })
    }

    /// Returns the quantity in thousandths, rounded up. CPU is counted in this unit.
    pub fn milli(&self) -> i128 {
        div_up(self.nano, MILLI)
    }

    /// Returns the quantity in whole units, rounded up. Bytes and pods are counted in this unit.
    pub fn value(&self) -> i128 {
        div_up(self.nano, NANO)
    }

    /// Returns the floating-point number that is nearest to the quantity.
    pub fn to_f64(&self) -> f64 {
        self.nano as f64 / NANO as f64
    }

    /// Creates a decimal quantity from thousandths of a unit.
    pub fn from_milli(milli: i128) -> Self {
        Self { nano: milli.saturating_mul(MILLI).clamp(-MAX_NANOS, MAX_NANOS), format: QuantityFormat::Decimal }
    }

    /// Creates a decimal quantity from whole units.
    pub fn from_value(value: i128) -> Self {
        Self { nano: value.saturating_mul(NANO).clamp(-MAX_NANOS, MAX_NANOS), format: QuantityFormat::Decimal }
    }

    /// Creates a quantity of bytes that prints with binary suffixes such as `Ki` and `Mi`.
    pub fn from_bytes(bytes: i128) -> Self {
        Self { format: QuantityFormat::Binary, ..Self::from_value(bytes) }
    }

    /// Returns whether the quantity is zero.
    pub fn is_zero(&self) -> bool {
        self.nano == 0
    }

    /// Returns whether the quantity is less than zero.
    pub fn is_negative(&self) -> bool {
        self.nano < 0
    }

    /// Returns whether the quantity is an integer.
    pub fn is_whole(&self) -> bool {
        self.nano % NANO == 0
    }

    /// Returns whether the quantity has the largest magnitude, 2^63-1, which also stands for all larger ones.
    pub fn is_capped(&self) -> bool {
        self.nano.abs() == MAX_NANOS
    }
}

/// Returns the canonical form of a quantity string. A malformed string is returned unchanged, and so is a decimal one
/// beyond 2^63-1, which Kubernetes does not cap.
pub fn canonical(text: &str) -> String {
    rounded(text, 1)
}

/// Like [`canonical`], but rounds up to thousandths, as Kubernetes does in a `ResourceList`.
pub fn canonical_milli(text: &str) -> String {
    rounded(text, MILLI)
}

/// Returns whether a quantity string is of the usual sort, such as `100m` or `64Mi`, which both [`canonical`] and
/// [`canonical_milli`] leave as it is. Unlike them, it needs no 128-bit division.
pub(crate) fn is_plain(text: &str) -> bool {
    /// With these suffixes, a number of this length cannot reach the cap.
    const MAX_DIGITS: usize = 9;
    let (digits, suffix) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    let step = match suffix {
        "" | "m" | "k" | "M" | "G" => 1000,
        "Ki" | "Mi" | "Gi" => 1024,
        _ => return false,
    };
    digits.len() <= MAX_DIGITS
        && !digits.starts_with('0')
        && digits.parse::<u32>().is_ok_and(|n| !n.is_multiple_of(step))
}

fn rounded(text: &str, step_nanos: i128) -> String {
    match Quantity::parse(text) {
        Ok(amount) if !amount.is_capped() || amount.format == QuantityFormat::Binary => {
            Quantity { nano: div_up(amount.nano, step_nanos) * step_nanos, ..amount }.to_string()
        }
        _ => text.to_owned(),
    }
}

/// Parses a quantity string into thousandths of a unit; 0 if it is malformed.
pub fn milli(text: &str) -> i64 {
    Quantity::parse(text).map_or(0, |q| i64::try_from(q.milli()).unwrap_or(i64::MAX))
}

/// Parses a quantity string into whole units; 0 if it is malformed.
pub fn value(text: &str) -> i64 {
    Quantity::parse(text).map_or(0, |q| i64::try_from(q.value()).unwrap_or(i64::MAX))
}

fn div_up(n: i128, by: i128) -> i128 {
    let quotient = n / by;
    match n % by {
        0 => quotient,
        rest if rest > 0 => quotient + 1,
        _ => quotient - 1,
    }
}

/// Parses a quantity suffix into its format, base and exponent.
fn parse_suffix(suffix: &str) -> Result<(QuantityFormat, u32, i32), QuantityError> {
    Ok(match suffix {
        "" => (QuantityFormat::Decimal, 10, 0),
        "n" => (QuantityFormat::Decimal, 10, -9),
        "u" => (QuantityFormat::Decimal, 10, -6),
        "m" => (QuantityFormat::Decimal, 10, -3),
        "k" => (QuantityFormat::Decimal, 10, 3),
        "M" => (QuantityFormat::Decimal, 10, 6),
        "G" => (QuantityFormat::Decimal, 10, 9),
        "T" => (QuantityFormat::Decimal, 10, 12),
        "P" => (QuantityFormat::Decimal, 10, 15),
        "E" => (QuantityFormat::Decimal, 10, 18),
        "Ki" => (QuantityFormat::Binary, 2, 10),
        "Mi" => (QuantityFormat::Binary, 2, 20),
        "Gi" => (QuantityFormat::Binary, 2, 30),
        "Ti" => (QuantityFormat::Binary, 2, 40),
        "Pi" => (QuantityFormat::Binary, 2, 50),
        "Ei" => (QuantityFormat::Binary, 2, 60),
        _ => {
            let exponent = suffix.strip_prefix(['e', 'E']).ok_or_else(|| {
                let known = suffix.chars().all(|c| "eEinumkKMGTP+-0123456789".contains(c));
                if known { QuantityError::InvalidSuffix } else { QuantityError::InvalidFormat }
            })?;
            let exponent: i32 = exponent.parse().map_err(|_| QuantityError::InvalidSuffix)?;
            (QuantityFormat::Exponent, 10, exponent)
        }
    })
}

/// Computes `whole.fraction × base^exponent` in nano units, rounded up and capped.
fn scale(whole: &str, fraction: &str, base: u32, exponent: i32) -> Result<i128, QuantityError> {
    let whole = whole.trim_start_matches('0');
    let fraction = fraction.trim_end_matches('0');
    // With more digits than these limits, the value is capped or rounded up anyway.
    const MAX_WHOLE_DIGITS: usize = 30;
    const MAX_FRACTION_DIGITS: usize = 30;
    if whole.is_empty() && fraction.is_empty() {
        return Ok(0);
    }
    if whole.len() > MAX_WHOLE_DIGITS {
        return Ok(MAX_NANOS);
    }
    let (kept, lost) = fraction.split_at(fraction.len().min(MAX_FRACTION_DIGITS));
    // The number can have 60 digits, too many for an `i128`, so the whole and fractional parts are scaled separately.
    let whole: i128 = if whole.is_empty() { 0 } else { whole.parse().map_err(|_| QuantityError::InvalidNumber)? };
    let fraction: i128 = if kept.is_empty() { 0 } else { kept.parse().map_err(|_| QuantityError::InvalidNumber)? };
    let whole = scale_to_nanos(whole, base, exponent, 0);
    let fraction = scale_to_nanos(fraction, base, exponent, kept.len() as u32);
    let (whole, fraction) = match (whole, fraction) {
        (Some(whole), Some(fraction)) => (whole, fraction),
        _ => return Ok(MAX_NANOS),
    };
    let sum = whole.0.saturating_add(fraction.0);
    let inexact = whole.1 || fraction.1 || !lost.is_empty();
    Ok(if inexact { sum.saturating_add(1) } else { sum })
}

/// Computes `n × base^exponent × 10^9 / 10^decimals`, rounded down, and whether it is inexact. `None` on overflow.
fn scale_to_nanos(n: i128, base: u32, exponent: i32, decimals: u32) -> Option<(i128, bool)> {
    if n == 0 {
        return Some((0, false));
    }
    let mut value = n;
    let mut divide = decimals as i32 - 9;
    if base == 2 {
        // Divide before multiplying where needed; otherwise thirty decimals of an exbibyte overflow.
        let mut inexact = false;
        while divide > 0 && value.checked_mul(1i128 << exponent).is_none() {
            inexact |= value % 10 != 0;
            value /= 10;
            divide -= 1;
        }
        value = value.checked_mul(1i128 << exponent)?;
        let (value, lost) = shift10(value, -divide)?;
        return Some((value, lost || inexact));
    }
    divide = divide.saturating_sub(exponent);
    value = value.max(1);
    shift10(value, divide.checked_neg()?)
}

/// Computes `n × 10^by`, rounded down, and whether it is inexact. `None` on overflow.
fn shift10(n: i128, by: i32) -> Option<(i128, bool)> {
    if by >= 0 {
        return Some((n.checked_mul(10i128.checked_pow(by as u32)?)?, false));
    }
    match 10i128.checked_pow(by.unsigned_abs()) {
        Some(power) => Some((n / power, n % power != 0)),
        None => Some((0, n != 0)),
    }
}

impl std::str::FromStr for Quantity {
    type Err = QuantityError;

    fn from_str(text: &str) -> Result<Self, QuantityError> {
        Self::parse(text)
    }
}

impl std::fmt::Display for Quantity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.nano == 0 {
            return f.write_str("0");
        }
        let binary = self.format == QuantityFormat::Binary && self.is_whole() && self.nano.abs() >= 1024 * NANO;
        if binary {
            let mut mantissa = self.nano / NANO;
            let mut step = 0;
            while mantissa % 1024 == 0 && step < 6 {
                mantissa /= 1024;
                step += 1;
            }
            return write!(f, "{mantissa}{}", ["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"][step]);
        }
        let mut mantissa = self.nano;
        let mut step: usize = 0;
        while mantissa % 1000 == 0 && step < 9 {
            mantissa /= 1000;
            step += 1;
        }
        let exponent = step as i32 * 3 - 9;
        match (self.format, exponent) {
            (_, 0) => write!(f, "{mantissa}"),
            (QuantityFormat::Exponent, _) => write!(f, "{mantissa}e{exponent}"),
            _ => write!(f, "{mantissa}{}", ["n", "u", "m", "", "k", "M", "G", "T", "P", "E"][step]),
        }
    }
}

impl PartialEq for Quantity {
    fn eq(&self, other: &Self) -> bool {
        self.nano == other.nano
    }
}

impl Eq for Quantity {}

impl PartialOrd for Quantity {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Quantity {
    fn cmp(&self, other: &Self) -> Ordering {
        self.nano.cmp(&other.nano)
    }
}

/// The sum has the left operand's format, or the right operand's if the left is zero.
impl Add for Quantity {
    type Output = Quantity;

    fn add(self, other: Quantity) -> Quantity {
        let format = if self.is_zero() { other.format } else { self.format };
        Quantity { nano: (self.nano + other.nano).clamp(-MAX_NANOS, MAX_NANOS), format }
    }
}

impl Sub for Quantity {
    type Output = Quantity;

    fn sub(self, other: Quantity) -> Quantity {
        let format = if self.is_zero() { other.format } else { self.format };
        Quantity { nano: (self.nano - other.nano).clamp(-MAX_NANOS, MAX_NANOS), format }
    }
}

impl AddAssign for Quantity {
    fn add_assign(&mut self, other: Quantity) {
        *self = *self + other;
    }
}

impl SubAssign for Quantity {
    fn sub_assign(&mut self, other: Quantity) {
        *self = *self - other;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_quantities_are_canonical() {
        assert!(is_plain("100m") && is_plain("64Mi"));
        for digits in ["", "0", "01", "1", "1.5", "+1", "999", "1000", "1024", "1500", "999999999", "99999999999"] {
            for suffix in ["", "u", "m", "k", "M", "G", "T", "Ki", "Mi", "Gi", "Ei", "e3"] {
                let text = format!("{digits}{suffix}");
                assert!(!is_plain(&text) || (canonical(&text) == text && canonical_milli(&text) == text), "{text}");
            }
        }
    }
    use proptest::prelude::*;

    #[test]
    fn canonical_forms() {
        for (text, expected) in [
            ("0", "0"),
            ("0m", "0"),
            ("-0", "0"),
            ("1", "1"),
            ("1.0", "1"),
            ("0.5", "500m"),
            (".5", "500m"),
            ("5.", "5"),
            ("1000m", "1"),
            ("1500m", "1500m"),
            ("1.5Gi", "1536Mi"),
            ("1024Mi", "1Gi"),
            ("1024", "1024"),
            ("1Ki", "1Ki"),
            ("512", "512"),
            ("0.5Ki", "512"),
            ("0.1Ki", "102400m"),
            ("1e3", "1e3"),
            ("12e2", "1200"),
            ("1E6", "1e6"),
            ("1E", "1E"),
            ("100k", "100k"),
            ("1000k", "1M"),
            ("0.1m", "100u"),
            ("0.1n", "1n"),
            ("-1.5", "-1500m"),
            ("+2", "2"),
            ("1e-3", "1e-3"),
            ("16Ei", "9223372036854775807"),
            ("1e400", "9223372036854775807"),
            ("1e-400", "1e-9"),
            ("0.000000000000000000000000000000001", "1n"),
        ] {
            let printed = Quantity::parse(text).map(|q| q.to_string());
            assert_eq!(printed.as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn malformed_quantities_are_rejected() {
        for text in ["", "x", "1.2.3", "1x", "1Kib", "1 Gi", "-", ".", "1e", "1e3.5", "1mm", "１"] {
            Quantity::parse(text).expect_err(text);
        }
    }

    #[test]
    fn rounds_up() {
        let q = Quantity::parse("1500u").unwrap_or(Quantity::ZERO);
        assert_eq!((q.milli(), q.value()), (2, 1));
        assert_eq!(milli("0.25"), 250);
        assert_eq!(value("128Mi"), 128 << 20);
    }

    proptest! {
        #[test]
        fn printing_keeps_the_value(whole in 0u64..1 << 40, fraction in 0u32..1000, suffix in 0usize..17) {
            let suffixes = ["", "n", "u", "m", "k", "M", "G", "T", "Ki", "Mi", "Gi", "Ti", "e3", "E3", "e-2", "P", "e0"];
            let text = format!("{whole}.{fraction:03}{}", suffixes[suffix]);
            let once = Quantity::parse(&text)?;
            let twice = Quantity::parse(&once.to_string())?;
            prop_assert_eq!(once, twice);
            prop_assert_eq!(once.to_string(), twice.to_string());
        }

        #[test]
        fn sums_are_exact(a in 0i64..1 << 40, b in 0i64..1 << 40) {
            let sum = Quantity::from_milli(a.into()) + Quantity::from_milli(b.into());
            prop_assert_eq!(sum.milli(), i128::from(a + b));
            prop_assert_eq!((sum - Quantity::from_milli(b.into())).milli(), i128::from(a));
        }

        #[test]
        fn never_panics(text in "[-+.0-9eEinumkKMGTP]{0,40}") {
            let _ = Quantity::parse(&text).map(|q| q.to_string());
        }
    }
}
