//! Parses JSON and YAML bodies within size limits, and reports duplicate keys, which `serde_json::Value` silently
//! drops.
//!
//! YAML is read as version 1.1, as in Kubernetes: it has merge keys, `yes` is a boolean and `0644` is octal.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Number, Value};

/// Maximum number of duplicate keys that are reported for one body.
const MAX_DUPLICATES: usize = 20;
/// Maximum number of JSON values in a request body. A value can take two bytes on the wire but about a hundred in
/// memory. No real object comes near this limit.
pub const MAX_VALUES: usize = 250_000;
/// Limits the expansion of YAML aliases: the decoded values and text bytes may total this multiple of the body size,
/// plus `EXPANSION_ALLOWANCE`.
const MAX_EXPANSION_FACTOR: usize = 4;
const EXPANSION_ALLOWANCE: usize = 64 * 1024;

/// Maximum number of YAML indicator characters in a body. The parser loads a whole document before the first value can
/// be counted, so the indicators are counted first.
const MAX_YAML_INDICATORS: usize = 2 * MAX_VALUES;

/// The error message for a body with more than `MAX_VALUES` values.
pub const TOO_MANY_VALUES: &str = "it holds more than 250000 values";

/// Subtracts `amount` from a remaining budget. Returns `None` if the budget is too small.
pub fn consume_budget(remaining: &Cell<usize>, amount: usize) -> Option<()> {
    remaining.set(remaining.get().checked_sub(amount)?);
    Some(())
}

/// A decoded request body and the paths of its duplicate fields.
#[derive(Debug, Default)]
pub struct ParsedRequestBody {
    /// The decoded value. For a duplicate key, the last occurrence gives the value and the position.
    pub value: Value,
    /// The paths of the fields that occurred more than once, such as `spec.ports[0].name`.
    pub duplicates: Vec<String>,
    /// The same fields as Go's YAML decoder reports them, such as `line 9: key "name" already set in map`.
    pub duplicate_lines: Vec<String>,
}

/// The reason why a JSON or YAML body cannot be parsed.
#[derive(Debug, thiserror::Error)]
pub enum BodyParseError {
    /// The JSON is malformed or exceeds a limit.
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    /// The YAML is malformed or exceeds a limit.
    #[error(transparent)]
    Yaml(#[from] serde_yaml::Error),
    /// The YAML has too many indicator characters.
    #[error("it holds more than {} of the characters `[{{,:-?`; send it as JSON", MAX_YAML_INDICATORS)]
    TooManyIndicators,
}

/// Parses a JSON request body.
///
/// # Errors
/// Fails if the body is malformed or has too many values.
pub fn parse_json(bytes: &[u8]) -> Result<ParsedRequestBody, BodyParseError> {
    parse_json_with_budget(&Cell::new(MAX_VALUES), bytes)
}

/// Parses JSON that is embedded in a larger body. `values` is the remaining value budget of the whole body.
///
/// # Errors
/// Fails if the JSON is malformed or exceeds the budget.
pub fn parse_json_with_budget(values: &Cell<usize>, bytes: &[u8]) -> Result<ParsedRequestBody, BodyParseError> {
    let mut deserializer = serde_json::Deserializer::from_slice(bytes);
    let parsed = deserialize_with_budget(&mut deserializer, RequestBodyText { bytes, is_yaml: false }, values)?;
    deserializer.end()?;
    Ok(parsed)
}

/// Parses a YAML request body.
///
/// # Errors
/// Fails if the body is malformed, has too many values, or would be too expensive to expand.
pub fn parse_yaml(bytes: &[u8]) -> Result<ParsedRequestBody, BodyParseError> {
    if bytes.iter().filter(|byte| b"[{,:-?".contains(byte)).count() > MAX_YAML_INDICATORS {
        return Err(BodyParseError::TooManyIndicators);
    }

    let deserializer = objects::yaml::with_unlimited_aliases(bytes)?;
    let text = RequestBodyText { bytes, is_yaml: true };
    Ok(deserialize_with_budget(deserializer, text, &Cell::new(MAX_VALUES))?)
}

/// The text of a body, in which the strings that the parser lends can be located.
#[derive(Clone, Copy)]
struct RequestBodyText<'a> {
    bytes: &'a [u8],
    is_yaml: bool,
}

impl RequestBodyText<'_> {
    /// Returns the text before a string, if that was borrowed from the body.
    fn before(&self, borrowed: &str) -> Option<&[u8]> {
        self.bytes.get(..borrowed.as_ptr().addr().checked_sub(self.bytes.as_ptr().addr())?)
    }

    /// Returns whether a borrowed string is a YAML scalar without quotes or tag. Serde does not report the style.
    fn is_plain_scalar(&self, borrowed: &str) -> bool {
        let is_marked = |before: &[u8]| matches!(before.last(), Some(b'"' | b'\'')) || before.ends_with(b"!!str ");
        self.is_yaml && self.before(borrowed).is_some_and(|before| !is_marked(before))
    }
}

/// Returns the boolean or octal number that a plain scalar is in YAML 1.1 but not in YAML 1.2.
fn yaml_1_1_scalar(text: &str) -> Option<Value> {
    match text {
        "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => Some(true.into()),
        "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => Some(false.into()),
        _ if text.starts_with('0') => i64::from_str_radix(text, 8).ok().map(Value::from),
        _ => None,
    }
}

fn deserialize_with_budget<'de, D: Deserializer<'de>>(
    deserializer: D,
    text: RequestBodyText<'_>,
    values: &Cell<usize>,
) -> Result<ParsedRequestBody, D::Error> {
    let seen = RefCell::new(ParsedRequestBody::default());
    let remaining =
        Cell::new(text.bytes.len().saturating_mul(MAX_EXPANSION_FACTOR).saturating_add(EXPANSION_ALLOWANCE));
    let seed =
        LimitedSeed { text, path: None, duplicates: &seen, remaining_size: &remaining, remaining_values: values };
    let value = seed.deserialize(deserializer)?;
    Ok(ParsedRequestBody { value, ..seen.into_inner() })
}

/// The path of the value being decoded, as a linked list to the root, so that a string is built only for a duplicate
/// key.
#[derive(Clone, Copy)]
struct JsonDecodePath<'a> {
    parent: Option<&'a JsonDecodePath<'a>>,
    step: JsonPathSegment<'a>,
}

#[derive(Clone, Copy)]
enum JsonPathSegment<'a> {
    Key(&'a str),
    Index(usize),
}

impl fmt::Display for JsonDecodePath<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(parent) = self.parent {
            write!(f, "{parent}")?;
        }
        match self.step {
            JsonPathSegment::Key(key) if self.parent.is_some() => write!(f, ".{key}"),
            JsonPathSegment::Key(key) => f.write_str(key),
            JsonPathSegment::Index(index) => write!(f, "[{index}]"),
        }
    }
}

#[derive(Clone, Copy)]
struct LimitedSeed<'a> {
    text: RequestBodyText<'a>,
    path: Option<&'a JsonDecodePath<'a>>,
    /// The duplicate fields found so far.
    duplicates: &'a RefCell<ParsedRequestBody>,
    /// The remaining budget for values and text bytes together, which limits alias expansion.
    remaining_size: &'a Cell<usize>,
    /// The remaining number of values that the body may contain.
    remaining_values: &'a Cell<usize>,
}

impl LimitedSeed<'_> {
    fn spend<E: serde::de::Error>(&self, amount: usize) -> Result<(), E> {
        consume_budget(self.remaining_size, amount)
            .ok_or_else(|| E::custom("it is too large when its aliases are expanded"))
    }
}

impl<'de> DeserializeSeed<'de> for LimitedSeed<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        self.spend(1)?;
        consume_budget(self.remaining_values, 1).ok_or_else(|| D::Error::custom(TOO_MANY_VALUES))?;
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for LimitedSeed<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E: serde::de::Error>(self, value: f64) -> Result<Value, E> {
        Number::from_f64(value).map(Value::Number).ok_or_else(|| E::custom("a number is not finite"))
    }

    fn visit_str<E: serde::de::Error>(self, value: &str) -> Result<Value, E> {
        self.spend(value.len())?;
        Ok(value.into())
    }

    fn visit_borrowed_str<E: serde::de::Error>(self, value: &'de str) -> Result<Value, E> {
        self.spend(value.len())?;
        let scalar = self.text.is_plain_scalar(value).then(|| yaml_1_1_scalar(value));
        Ok(scalar.flatten().unwrap_or_else(|| value.into()))
    }

    fn visit_string<E: serde::de::Error>(self, value: String) -> Result<Value, E> {
        self.spend(value.len())?;
        Ok(value.into())
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_none<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        self.deserialize(deserializer)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        let mut list = Vec::new();
        loop {
            let path = JsonDecodePath { parent: self.path, step: JsonPathSegment::Index(list.len()) };
            match access.next_element_seed(LimitedSeed { path: Some(&path), ..self })? {
                Some(value) => list.push(value),
                None => return Ok(Value::Array(list)),
            }
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        let mut map = Map::new();
        let mut merged = Vec::new();
        while let Some(YamlMappingKey(key)) = access.next_key()? {
            self.spend(key.len())?;
            let path = JsonDecodePath { parent: self.path, step: JsonPathSegment::Key(&key) };
            let value = access.next_value_seed(LimitedSeed { path: Some(&path), ..self })?;
            if key == "<<" && self.text.is_plain_scalar(&key) {
                merged.extend(if let Value::Array(maps) = value { maps } else { vec![value] });
                continue;
            }
            let mut found = self.duplicates.borrow_mut();
            if objects::meta::member(&map, &key).is_some() && found.duplicates.len() < MAX_DUPLICATES {
                let line = self.text.before(&key).unwrap_or_default().split(|byte| *byte == b'\n').count();
                found.duplicates.push(path.to_string());
                found.duplicate_lines.push(format!("line {line}: key {key:?} already set in map"));
                map.shift_remove(&*key);
            }
            map.insert(key.into_owned(), value);
        }
        for source in merged {
            let Value::Object(members) = source else {
                return Err(A::Error::custom("map merge requires map or sequence of maps as the value"));
            };
            // Nested merges move the same members again at each level.
            self.spend(members.len())?;
            for (key, value) in members {
                map.entry(key).or_insert(value);
            }
        }
        Ok(Value::Object(map))
    }
}

/// The key of a mapping. YAML also allows a number or a boolean as a key; these are converted to strings.
struct YamlMappingKey<'de>(Cow<'de, str>);

impl<'de> serde::Deserialize<'de> for YamlMappingKey<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct YamlKeyVisitor;
        impl<'de> Visitor<'de> for YamlKeyVisitor {
            type Value = Cow<'de, str>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a key")
            }

            fn visit_borrowed_str<E>(self, value: &'de str) -> Result<Self::Value, E> {
                Ok(value.into())
            }

            fn visit_str<E>(self, value: &str) -> Result<Self::Value, E> {
                Ok(value.to_owned().into())
            }

            fn visit_bool<E>(self, value: bool) -> Result<Self::Value, E> {
                Ok(value.to_string().into())
            }

            fn visit_i64<E>(self, value: i64) -> Result<Self::Value, E> {
                Ok(value.to_string().into())
            }

            fn visit_u64<E>(self, value: u64) -> Result<Self::Value, E> {
                Ok(value.to_string().into())
            }

            fn visit_f64<E>(self, value: f64) -> Result<Self::Value, E> {
                Ok(value.to_string().into())
            }
        }
        deserializer.deserialize_any(YamlKeyVisitor).map(YamlMappingKey).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn duplicates_are_named_and_the_last_one_wins() {
        let parsed = parse_json(br#"{"a": 1, "b": [{"c": 1, "c": 2}], "a": 3}"#).unwrap_or_default();
        assert_eq!(parsed.value, json!({"a": 3, "b": [{"c": 2}]}));
        assert_eq!(parsed.duplicates, ["b[0].c", "a"]);
        let parsed = parse_yaml(b"a: 1\nb: {x: yes, 8080: [1.5, null]}\n").unwrap_or_default();
        assert_eq!(parsed.value, json!({"a": 1, "b": {"x": true, "8080": [1.5, null]}}));
        let parsed = parse_yaml(b"a:\n  b: 1\n  b: 2\n").unwrap_or_default();
        assert_eq!(parsed.duplicate_lines, [r#"line 3: key "b" already set in map"#]);
    }

    #[test]
    fn yaml_is_read_as_version_1_1() {
        for (body, expected) in [
            ("[no, 'no', \"on\", !!str off, 0644, '0644', 0x]", json!([false, "no", "on", "off", 420, "0644", "0x"])),
            ("[&m {a: 1, b: 1}, {b: 2, <<: [*m, {a: 3, c: 3}]}]", json!([{"a": 1, "b": 1}, {"a": 1, "b": 2, "c": 3}])),
            ("{'<<': 1}", json!({"<<": 1})),
        ] {
            assert_eq!(parse_yaml(body.as_bytes()).expect(body).value, expected, "{body}");
        }
    }

    #[test]
    fn malformed_bodies_are_rejected() {
        for body in ["", "{", "{} {}", "[1,]", &"[".repeat(100_000)] {
            assert!(parse_json(body.as_bytes()).is_err(), "{:?}", &body[..body.len().min(20)]);
        }
    }

    #[test]
    fn number_of_values_is_limited() {
        let list = |count| format!("[{}]", vec!["0"; count].join(","));
        assert!(parse_json(list(MAX_VALUES - 1).as_bytes()).is_ok());
        let error = parse_json(list(MAX_VALUES).as_bytes()).expect_err("too many").to_string();
        assert!(error.contains("values"), "{error}");
    }

    #[test]
    fn yaml_that_multiplies_inside_the_parser_is_rejected() {
        for (body, message) in [
            (format!("%TAG ! {}\n---\n[{}]", "x".repeat(1000), "!a 0,".repeat(1000)), "%TAG"),
            ("a: 1\n...\u{85}%TAG ! x\n---\n!a 0".to_owned(), "%TAG"),
            ("[".repeat(MAX_YAML_INDICATORS + 1), "characters"),
            (format!("a: &a 0.{}1\nb: [*a, *a]", "0".repeat(1024)), "digits"),
            ("[".repeat(1000), "nested brackets"),
        ] {
            let error = parse_yaml(body.as_bytes()).expect_err(message).to_string();
            assert!(error.contains(message), "{error}");
        }
        assert!(parse_yaml(b"%YAML 1.1\n---\na: |\n  %TAG ! x\n").is_ok());
    }

    #[test]
    fn alias_expansion_is_limited() {
        let items = vec!["x"; 2000].join(",");
        let few = format!("a: &a [{items}]\nb: [*a, *a]\n");
        let many = format!("a: &a [{items}]\nb: [{}]\n", vec!["*a"; 2000].join(","));
        assert_eq!(parse_yaml(few.as_bytes()).unwrap_or_default().value["b"][1][1999], "x");
        assert!(parse_yaml(many.as_bytes()).is_err());
    }
}
