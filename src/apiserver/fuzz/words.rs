//! The dictionary of the fuzzer: words that mean something to a parser, and that random changes would not find.

use std::fmt::Write as _;

/// Map keys with a special meaning to some parser. `serde_json` reserves the first two under optional features.
pub const RESERVED_KEYS: &[&str] = &[
    "$serde_json::private::RawValue",
    "$serde_json::private::Number",
    "<<",
    "$patch",
    "$retainKeys",
    "$setElementOrder/finalizers",
    "$deleteFromPrimitiveList/finalizers",
    "$ref",
    "sealed",
    "managedFields",
    "fieldsV1",
    "f:metadata",
    "k:{}",
    "v:0",
    "i:0",
    ".",
];

/// Tokens and extreme scalars of JSON, YAML, protobuf, patches, queries and selectors, separated by `;`.
const TOKENS: &str = "[;];{;};{\"a\":;\\ud800;\\u0000;1e999;-0.0;18446744073709551616;-9223372036854775808;null;\
    \"0000-01-01T00:00:00Z\";\"1969-12-31T23:59:59.999999Z\";\"9999-12-31T23:59:60Z\";\
    - ;? ;a: ;&a ;*a ;!a ;!!str ;!!binary ;%TAG ! a\n;%YAML 1.1\n;---\n;...\n;|+\n;>-\n;\u{85};\u{2028};\u{feff};\
    .inf;0o7;yes;k8s\0;\"op\":\"copy\";\"op\":\"move\";/-;~1;&continue=;%2C; notin (;!=;\\,";

/// Returns all words of the dictionary.
pub fn all() -> impl Iterator<Item = String> {
    let keys = RESERVED_KEYS.iter().map(|key| format!("\"{key}\":"));
    keys.chain(["<<: ".to_owned()]).chain(TOKENS.split(';').map(str::to_owned))
}

/// Returns the words in the format of libFuzzer's option `-dict`.
pub fn dictionary() -> String {
    let mut text = String::new();
    for word in all() {
        text.push('"');
        for byte in word.bytes() {
            // Writing to a String cannot fail.
            let _ = write!(text, "\\x{byte:02x}");
        }
        text.push_str("\"\n");
    }
    text
}
