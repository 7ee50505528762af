//! Kubernetes' libraries for quantities, IP addresses, CIDRs, semantic versions and named formats.
//!
//! Quantities and formats use the rules with which this crate validates objects. The others come from `kube-cel`.

use ::cel::objects::Opaque;
use ::cel::{ExecutionError, ResolveResult, Value};

use super::{delegate, delegate_method, url};
use crate::cel::budget::{UNIT, charge, failure};
use crate::cel::value::{self, byte_length, downcast, opaque, operand, type_name};
use crate::crd::formats;
use crate::names;
use crate::quantity::Quantity;

pub(super) const QUANTITY: &str = "kubernetes.Quantity";
pub(super) const NAMED_FORMAT: &str = "kubernetes.NamedFormat";

/// Maximum length of a semantic version, in bytes. Comparing two of them has a fixed cost.
const MAX_SEMVER_BYTES: usize = 1024;

const FORMAT_NAMES: &str = "dns1123Label dns1123Subdomain dns1035Label qualifiedName dns1123LabelPrefix \
                            dns1123SubdomainPrefix dns1035LabelPrefix labelValue uri uuid byte date datetime";
const DNS_1035_MESSAGE: &str = "a DNS-1035 label must consist of lower case alphanumeric characters or '-', start \
                                with an alphabetic character, and end with an alphanumeric character (e.g. 'my-name',  \
                                or 'abc-123', regex used for validation is '[a-z]([-a-z0-9]*[a-z0-9])?')";

pub(super) const SIGNATURES: &[&str] = &[
    "isQuantity|isIP|isCIDR|isSemver|ip.isCanonical string -> bool",
    "quantity string -> quantity",
    ".isInteger quantity -> bool",
    ".asInteger|.sign|sign quantity -> int",
    ".asApproximateFloat quantity -> double",
    ".add|.sub quantity quantity -> quantity",
    ".add|.sub quantity int -> quantity",
    ".isGreaterThan|.isLessThan quantity quantity -> bool",
    ".compareTo quantity quantity -> int",
    "ip string -> ip",
    ".family ip -> int",
    ".isUnspecified|.isLoopback|.isLinkLocalMulticast|.isLinkLocalUnicast|.isGlobalUnicast ip -> bool",
    "string ip -> string",
    "cidr string -> cidr",
    ".containsIP|.containsCIDR cidr string -> bool",
    ".containsIP cidr ip -> bool",
    ".containsCIDR cidr cidr -> bool",
    ".ip cidr -> ip",
    ".masked cidr -> cidr",
    ".prefixLength cidr -> int",
    "string cidr -> string",
    "semver string -> semver",
    "semver string bool -> semver",
    "isSemver string bool -> bool",
    ".major|.minor|.patch semver -> int",
    ".isGreaterThan|.isLessThan semver semver -> bool",
    ".compareTo semver semver -> int",
    "format.named string -> optional:format",
    "format.dns1123Label|format.dns1123Subdomain|format.dns1035Label|format.qualifiedName -> format",
    "format.dns1123LabelPrefix|format.dns1123SubdomainPrefix|format.dns1035LabelPrefix|format.labelValue -> format",
    "format.uri|format.uuid|format.byte|format.date|format.datetime -> format",
    ".validate format string -> optional:list:string",
];

#[derive(Debug, PartialEq, Eq)]
struct QuantityValue(Quantity);

impl Opaque for QuantityValue {
    fn runtime_type_name(&self) -> &str {
        QUANTITY
    }
}

/// One of [`FORMAT_NAMES`].
#[derive(Debug, PartialEq, Eq)]
struct NamedFormat(&'static str);

impl Opaque for NamedFormat {
    fn runtime_type_name(&self) -> &str {
        NAMED_FORMAT
    }
}

pub(super) fn call(name: &str, args: &[Value]) -> ResolveResult {
    charge(args.iter().map(byte_length).sum())?;
    let find_format = |name: &str| FORMAT_NAMES.split(' ').find(|known| *known == name).map(NamedFormat).map(opaque);
    match (name, args) {
        ("isQuantity", [Value::String(text)]) => Ok(Quantity::parse(text).is_ok().into()),
        ("quantity", [Value::String(text)]) => {
            Quantity::parse(text).map(QuantityValue).map(opaque).map_err(|error| failure(error.to_string()))
        }
        ("format.named", [Value::String(name)]) => Ok(value::optional(find_format(name))),
        (_, []) => name.strip_prefix("format.").and_then(find_format).ok_or(ExecutionError::NoSuchOverload),
        ("validate", [format, Value::String(text)]) => {
            charge(10 * UNIT)?;
            let messages: Vec<_> =
                validate(operand::<NamedFormat>(format)?.0, text).into_iter().map(Value::from).collect();
            Ok(value::optional((!messages.is_empty()).then(|| value::list(messages))))
        }
        ("semver", [Value::String(text), ..]) if text.len() > MAX_SEMVER_BYTES => Err(failure("version is too long")),
        ("isIP" | "isCIDR" | "isSemver" | "ip.isCanonical" | "ip" | "cidr" | "semver", [Value::String(_), ..]) => {
            delegate(name, args)
        }
        (_, [receiver, rest @ ..]) => match downcast::<QuantityValue>(receiver) {
            Some(quantity) => call_quantity(name, quantity.0, rest),
            None if matches!(type_name(receiver), "net.IP" | "net.CIDR" | "kubernetes.Semver") => {
                delegate_method(name, args)
            }
            None => Err(ExecutionError::NoSuchOverload),
        },
    }
}

fn call_quantity(method: &str, quantity: Quantity, args: &[Value]) -> ResolveResult {
    let other = match args.first() {
        None => Quantity::ZERO,
        Some(Value::Int(number)) => Quantity::from_value((*number).into()),
        Some(other) => operand::<QuantityValue>(other)?.0,
    };
    let integer = i64::try_from(quantity.value()).ok().filter(|_| quantity.is_whole());
    Ok(match method {
        "isInteger" => integer.is_some().into(),
        "asInteger" => Value::Int(integer.ok_or_else(|| failure("cannot convert value to integer"))?),
        "asApproximateFloat" => Value::Float(quantity.to_f64()),
        "sign" | "compareTo" => Value::Int(quantity.cmp(&other) as i64),
        "isGreaterThan" => (quantity > other).into(),
        "isLessThan" => (quantity < other).into(),
        "add" => opaque(QuantityValue(quantity + other)),
        "sub" => opaque(QuantityValue(quantity - other)),
        _ => return Err(ExecutionError::NoSuchOverload),
    })
}

/// Returns the reasons why `text` does not have the named format.
fn validate(format: &str, text: &str) -> Vec<String> {
    if let Some(format) = format.strip_suffix("Prefix") {
        // A prefix may end with a dash, because a suffix will follow it.
        let stem = text.strip_suffix('-').filter(|stem| !stem.is_empty());
        return validate(format, &stem.map_or_else(|| text.to_owned(), |stem| format!("{stem}a")));
    }
    let unless = |is_valid: bool, message: &str| if is_valid { Vec::new() } else { vec![message.to_owned()] };
    match format {
        "dns1123Label" => names::label(text),
        "dns1123Subdomain" => names::subdomain(text),
        "dns1035Label" => unless(
            text.starts_with(|c: char| c.is_ascii_lowercase()) && names::label(text).is_empty(),
            DNS_1035_MESSAGE,
        ),
        "qualifiedName" => names::qualified_name(text),
        "labelValue" => names::label_value(text),
        "uri" => url::UrlValue::parse(text).err().iter().map(|error| format!("parse {text:?}: {error}")).collect(),
        "uuid" => unless(formats::is_valid(format, text), "does not match the UUID format"),
        "byte" => unless(formats::is_valid(format, text), "invalid base64"),
        "date" => unless(formats::is_valid(format, text), "invalid date"),
        _ => unless(formats::is_valid("date-time", text), "invalid datetime"),
    }
}
