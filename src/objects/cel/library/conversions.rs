//! Conversions between types, and the functions of timestamps and durations.

use ::cel::objects::Opaque;
use ::cel::{ExecutionError, ResolveResult, Value};
use chrono::{DateTime, FixedOffset, TimeDelta};

use super::{delegate, delegate_method};
use crate::cel::budget::{UNIT, charge, failure};
use crate::cel::value::{self, byte_length, type_name};
use crate::schedule;

/// The first and the last second of the years 1 to 9999, in Unix time.
const TIMESTAMP_RANGE_SECONDS: std::ops::RangeInclusive<i64> = -62_135_596_800..=253_402_300_799;
/// The cost of loading the rules of a time zone, in ticks.
const TIME_ZONE_TICKS: usize = 100 * UNIT;

pub(super) const SIGNATURES: &[&str] = &[
    "dyn A -> dyn",
    "type A -> type",
    "bool bool -> bool",
    "bool string -> bool",
    "bytes bytes -> bytes",
    "bytes string -> bytes",
    "int int -> int",
    "int uint -> int",
    "int double -> int",
    "int string -> int",
    "int duration -> int",
    "int timestamp -> int",
    "uint int -> uint",
    "uint uint -> uint",
    "uint double -> uint",
    "uint string -> uint",
    "double int -> double",
    "double uint -> double",
    "double double -> double",
    "double string -> double",
    "string string -> string",
    "string bool -> string",
    "string int -> string",
    "string uint -> string",
    "string double -> string",
    "string bytes -> string",
    "string duration -> string",
    "string timestamp -> string",
    "duration duration -> duration",
    "duration string -> duration",
    "duration int -> duration",
    "timestamp timestamp -> timestamp",
    "timestamp string -> timestamp",
    "timestamp int -> timestamp",
    ".getFullYear|.getMonth|.getDayOfYear|.getDayOfMonth|.getDate|.getDayOfWeek timestamp -> int",
    ".getFullYear|.getMonth|.getDayOfYear|.getDayOfMonth|.getDate|.getDayOfWeek timestamp string -> int",
    ".getHours|.getMinutes|.getSeconds|.getMilliseconds timestamp -> int",
    ".getHours|.getMinutes|.getSeconds|.getMilliseconds timestamp string -> int",
    ".getHours|.getMinutes|.getSeconds|.getMilliseconds duration -> int",
];

/// A CEL type as a value, identified by its name.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TypeValue(pub String);

impl Opaque for TypeValue {
    fn runtime_type_name(&self) -> &str {
        "type"
    }
}

pub(super) fn call(name: &str, args: &[Value]) -> ResolveResult {
    match (name, args) {
        (_, [Value::Timestamp(time)]) if name.starts_with("get") => time_field(name, time, "+00:00"),
        (_, [Value::Timestamp(time), Value::String(zone)]) => time_field(name, time, zone),
        ("getHours", [Value::Duration(duration)]) => Ok(duration.num_hours().into()),
        ("getMinutes", [Value::Duration(duration)]) => Ok(duration.num_minutes().into()),
        ("getSeconds", [Value::Duration(duration)]) => Ok(duration.num_seconds().into()),
        ("getMilliseconds", [Value::Duration(duration)]) => Ok(duration.num_milliseconds().into()),
        ("type", [given]) => {
            charge(type_name(given).len())?;
            Ok(value::opaque(TypeValue(type_name(given).to_owned())))
        }
        (_, [given]) if name == "dyn" || name == type_name(given) => Ok(given.clone()),
        (_, [given]) => charge(byte_length(given)).and_then(|()| convert(name, given)),
        _ => Err(ExecutionError::NoSuchOverload),
    }
}

fn convert(target: &str, given: &Value) -> ResolveResult {
    let failed = |target: &str| failure(format!("type conversion error from '{}' to '{target}'", type_name(given)));
    match (target, given) {
        ("string", Value::Bytes(bytes)) => {
            let text = std::str::from_utf8(bytes);
            text.map(Value::from).map_err(|_| failure("invalid UTF-8 in bytes, cannot convert to string"))
        }
        ("string", _) => to_text(given).map(Value::from).ok_or(ExecutionError::NoSuchOverload),
        ("bytes", Value::String(text)) => Ok(Value::Bytes(text.as_bytes().to_vec().into())),
        ("bool", Value::String(text)) => match text.as_str() {
            "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true.into()),
            "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false.into()),
            _ => Err(failed(target)),
        },
        ("int", Value::Timestamp(time)) => Ok(time.timestamp().into()),
        ("int", Value::Duration(duration)) => duration.num_nanoseconds().map(Value::Int).ok_or_else(|| failed(target)),
        ("int" | "uint", Value::Float(number)) if number.is_nan() => Err(failure("integer overflow")),
        ("int" | "uint" | "double", Value::Int(_) | Value::UInt(_) | Value::Float(_)) => {
            delegate(target, std::slice::from_ref(given))
        }
        ("int", Value::String(text)) => text.parse().map(Value::Int).map_err(|_| failed(target)),
        ("uint", Value::String(text)) => text.parse().map(Value::UInt).map_err(|_| failed(target)),
        ("double", Value::String(text)) => text.parse().map(Value::Float).map_err(|_| failed(target)),
        ("duration", Value::Duration(_)) | ("timestamp", Value::Timestamp(_)) => Ok(given.clone()),
        ("duration", Value::Int(nanoseconds)) => Ok(Value::Duration(TimeDelta::nanoseconds(*nanoseconds))),
        ("duration", Value::String(text)) => parse_duration(text).ok_or_else(|| failed("google.protobuf.Duration")),
        ("timestamp", Value::String(text)) => parse_timestamp(text).ok_or_else(|| failed("google.protobuf.Timestamp")),
        ("timestamp", Value::Int(seconds)) => {
            let time = DateTime::from_timestamp(*seconds, 0).ok_or_else(|| failure("timestamp overflow"))?;
            limit_time(Value::Timestamp(time.fixed_offset()))
        }
        _ => Err(ExecutionError::NoSuchOverload),
    }
}

/// Returns the text of a scalar other than bytes, as `string()` does.
pub(super) fn to_text(scalar: &Value) -> Option<String> {
    Some(match scalar {
        Value::String(text) => text.to_string(),
        Value::Bool(flag) => flag.to_string(),
        Value::Int(number) => number.to_string(),
        Value::UInt(number) => number.to_string(),
        Value::Float(number) => format_double(*number),
        Value::Duration(duration) => value::format_duration(duration),
        Value::Timestamp(time) => value::format_timestamp(time),
        _ => return None,
    })
}

/// Formats a number as Go's `%g` does.
fn format_double(number: f64) -> String {
    let scientific = format!("{number:e}");
    let parts = scientific.split_once('e').and_then(|(digits, exponent)| Some((digits, exponent.parse::<i32>().ok()?)));
    match parts {
        Some((digits, exponent)) if !(-4..6).contains(&exponent) => format!("{digits}e{exponent:+03}"),
        None if number.is_infinite() => if number > 0.0 { "+Inf" } else { "-Inf" }.to_owned(),
        _ => number.to_string(),
    }
}

/// Returns `value`, unless it is a duration or timestamp outside the range of CEL.
pub(super) fn limit_time(value: Value) -> ResolveResult {
    match &value {
        Value::Duration(duration) if duration.num_nanoseconds().is_none() => Err(failure("integer overflow")),
        Value::Timestamp(time) if !TIMESTAMP_RANGE_SECONDS.contains(&time.timestamp()) => {
            Err(failure("timestamp overflow"))
        }
        _ => Ok(value),
    }
}

/// Parses a timestamp in the format of RFC 3339.
pub(in crate::cel) fn parse_timestamp(text: &str) -> Option<Value> {
    limit_time(Value::Timestamp(DateTime::parse_from_rfc3339(text).ok()?)).ok()
}

/// Parses a duration in Go's format, such as `1h30m`. The parser of the `cel` crate ignores trailing text.
pub(in crate::cel) fn parse_duration(text: &str) -> Option<Value> {
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut rest = text.strip_prefix(['+', '-']).unwrap_or(text);
    if rest == "0" {
        return Some(Value::Duration(TimeDelta::zero()));
    }
    let mut total: i64 = 0;
    loop {
        let (number, after) = rest.split_at(rest.find(|c| !is_numeric(c))?);
        let (unit, after) = after.split_at(after.find(is_numeric).unwrap_or(after.len()));
        let unit_nanoseconds: i64 = match unit {
            "ns" => 1,
            "us" | "µs" | "μs" => 1_000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            "m" => 60_000_000_000,
            "h" => 3_600_000_000_000,
            _ => return None,
        };
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if whole.is_empty() && fraction.is_empty() {
            return None;
        }
        let whole = format!("0{whole}").parse::<i64>().ok()?.checked_mul(unit_nanoseconds)?;
        let fraction = format!("0.{fraction}0").parse::<f64>().ok()? * unit_nanoseconds as f64;
        total = total.checked_add(whole)?.checked_add(fraction.round() as i64)?;
        rest = after;
        if rest.is_empty() {
            return Some(Value::Duration(TimeDelta::nanoseconds(if text.starts_with('-') { -total } else { total })));
        }
    }
}

/// Calls a method such as `getHours` on a timestamp in a time zone, which is a name or an offset such as `-08:00`.
fn time_field(method: &str, time: &DateTime<FixedOffset>, zone: &str) -> ResolveResult {
    charge(zone.len())?;
    let offset_seconds = match zone.split_once(':') {
        Some((hours, minutes)) => hours.parse::<i8>().ok().zip(minutes.parse::<u8>().ok()).map(|(hours, minutes)| {
            i32::from(hours) * 3600 + i32::from(minutes) * if zone.starts_with('-') { -60 } else { 60 }
        }),
        None => {
            charge(TIME_ZONE_TICKS)?;
            let instant = jiff::Timestamp::from_second(time.timestamp()).unwrap_or(jiff::Timestamp::MAX);
            schedule::zone(zone).map(|rules| rules.to_offset(instant).seconds())
        }
    };
    let offset = offset_seconds.and_then(FixedOffset::east_opt);
    let offset = offset.ok_or_else(|| failure(format!("unknown time zone {zone}")))?;
    delegate_method(method, &[Value::Timestamp(time.with_timezone(&offset))])
}
