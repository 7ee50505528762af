//! Cargo builds `serde_json` once, with every feature that any crate asks for. These tests link the same crates as the
//! binary, and fail if one of them changes how JSON is parsed. `cargo tree -e features -i serde_json` shows which.

use serde_json::{Value, json};

/// `raw_value` and `arbitrary_precision` parse the string under their key again, the first with a new recursion limit.
#[test]
fn no_key_has_a_special_meaning() {
    for key in ["$serde_json::private::RawValue", "$serde_json::private::Number"] {
        let object = json!({key: "1"});
        assert_eq!(serde_json::from_str::<Value>(&object.to_string()).expect(key), object);
        assert_eq!(serde_json::from_value::<Value>(object.clone()).expect(key), object);
        assert_eq!(objects::yaml::from_str::<Value>(&object.to_string()).expect(key), object);
    }
}

#[test]
fn the_recursion_limit_cannot_be_disabled() {
    /// `unbounded_depth` adds a method of this name, which takes precedence: the test then does not compile.
    trait WithoutUnboundedDepth {
        fn disable_recursion_limit(&mut self) -> bool {
            false
        }
    }
    impl<R> WithoutUnboundedDepth for serde_json::Deserializer<R> {}
    assert!(!serde_json::Deserializer::from_str("").disable_recursion_limit());

    let parses = |levels| serde_json::from_str::<Value>(&("[".repeat(levels) + &"]".repeat(levels))).is_ok();
    assert!(parses(objects::size::MAX_DEPTH - 1));
    assert!(!parses(objects::size::MAX_DEPTH));
}

/// Without `float_roundtrip`, a stored number can differ from the validated one in its last digit.
#[test]
fn numbers_are_read_back_exactly() {
    for number in (1..1000).map(|divisor| 1e-20 / f64::from(divisor)) {
        assert_eq!(serde_json::from_str::<Value>(&json!(number).to_string()).expect("a number"), number);
    }
    assert!(serde_json::from_str::<Value>("1e999").is_err());
}
