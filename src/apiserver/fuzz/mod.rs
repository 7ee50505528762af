//! Fuzz targets for the request decoders, and their corpus. Each target checks properties that must hold for any input.
//!
//! ```text
//! tests/golden/fuzz/<target>.txt ─▶ unit test: replays every input in `cargo test`
//!                                └▶ main.rs: fuzzes from the corpus and extends it (docs/internals/fuzzing.md)
//! ```
//!
//! This module is compiled only for tests and for the fuzzer.
//!
//! **Invariant:** a target panics only when a property is violated.

mod bodies;
mod memory;
mod patches;
mod requests;
mod time;
pub mod words;

use std::fmt::Write as _;
use std::path::PathBuf;

/// A fuzz target: one decoder, or several decoders that work on the same input.
pub struct FuzzTarget {
    /// The name of the fuzz target, which is also the name of its corpus file.
    pub name: &'static str,
    /// Decodes one input, and panics if a property is violated.
    pub check: fn(&[u8]),
}

/// All fuzz targets of the API server.
pub const TARGETS: &[FuzzTarget] = &[
    FuzzTarget { name: "json", check: bodies::json },
    FuzzTarget { name: "yaml", check: bodies::yaml },
    FuzzTarget { name: "protobuf", check: bodies::protobuf },
    FuzzTarget { name: "patch", check: patches::patch },
    FuzzTarget { name: "apply", check: patches::apply },
    FuzzTarget { name: "query", check: requests::query },
    FuzzTarget { name: "selector", check: requests::selector },
    FuzzTarget { name: "spdy", check: requests::spdy },
];

/// Peak memory that any fuzz input may use, in bytes. `MEMORY_PER_INPUT_BYTE` is added for each byte of input.
const BASE_MEMORY_BYTES: usize = 8 << 20;
const MEMORY_PER_INPUT_BYTE: usize = 4_000;

impl FuzzTarget {
    /// Looks up a fuzz target by name.
    pub fn by_name(name: &str) -> Option<&'static Self> {
        TARGETS.iter().find(|target| target.name == name)
    }

    /// Runs the target on one input, and panics if it violates a property or uses too much time or memory.
    pub fn run(&self, input: &[u8]) {
        let peak = memory::peak_bytes(|| time::assert_within_limit(input.len(), || (self.check)(input)));
        let limit = BASE_MEMORY_BYTES + MEMORY_PER_INPUT_BYTE * input.len();
        assert!(peak <= limit, "{} bytes took {peak} bytes of memory, more than {limit}", input.len());
    }

    /// Reads the saved inputs of this fuzz target.
    ///
    /// # Errors
    /// Fails if the corpus file cannot be read.
    pub fn corpus(&self) -> std::io::Result<Vec<Vec<u8>>> {
        Ok(std::fs::read_to_string(self.corpus_path())?.lines().map(unescape).collect())
    }

    /// Replaces the saved inputs of this fuzz target.
    ///
    /// # Errors
    /// Fails if the corpus file cannot be written.
    pub fn save_corpus(&self, mut inputs: Vec<Vec<u8>>) -> std::io::Result<()> {
        inputs.sort_by(|a, b| (a.len(), a).cmp(&(b.len(), b)));
        inputs.dedup();
        let mut text = String::new();
        for input in inputs {
            // Writing to a String cannot fail.
            let _ = writeln!(text, "{}", input.escape_ascii());
        }
        base::fs::replace(&self.corpus_path(), text, 0o644)
    }

    /// Returns the path of the corpus file, which has one input per line in `escape_ascii` format.
    fn corpus_path(&self) -> PathBuf {
        let directory = PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/golden/fuzz"));
        directory.join(self.name).with_extension("txt")
    }
}

fn unescape(line: &str) -> Vec<u8> {
    let mut bytes = line.bytes();
    let mut out = Vec::with_capacity(line.len());
    while let Some(byte) = bytes.next() {
        out.push(match byte {
            b'\\' => match bytes.next() {
                Some(b'n') => b'\n',
                Some(b'r') => b'\r',
                Some(b't') => b'\t',
                Some(b'x') => {
                    let digit =
                        |byte: Option<u8>| byte.and_then(|byte| char::from(byte).to_digit(16)).unwrap_or(0) as u8;
                    digit(bytes.next()) << 4 | digit(bytes.next())
                }
                other => other.unwrap_or(b'\\'),
            },
            byte => byte,
        });
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corpus_passes() {
        for target in TARGETS {
            let corpus = target.corpus().unwrap_or_else(|error| panic!("{}: {error}", target.corpus_path().display()));
            assert!(!corpus.is_empty(), "{} has inputs", target.name);
            for input in corpus {
                let result = std::panic::catch_unwind(|| target.run(&input));
                assert!(result.is_ok(), "{}: \"{}\"", target.name, input.escape_ascii());
            }
        }
    }

    #[test]
    fn reserved_keys_are_read_back() {
        for key in words::RESERVED_KEYS {
            let revision = serde_json::json!({
                "apiVersion": "apps/v1", "kind": "ControllerRevision", "metadata": {"name": "r", "namespace": "n"},
                "data": {"word": {*key: "word"}, "number": {*key: "1"}, "map": {*key: {"a": 1}}},
            });
            bodies::json(revision.to_string().as_bytes());
        }
    }

    #[test]
    fn extreme_objects_are_read_back() {
        for extreme in objects::extreme::seeds(0..2).flat_map(objects::extreme::scene) {
            println!("{extreme}");
            bodies::assert_read_back(extreme.kind, &extreme.object);
        }
    }

    #[test]
    fn a_large_bound_in_a_schema_is_read_back() {
        let mut definition = objects::example_definition("example.com", "Widget", "widgets");
        let schema = "/spec/versions/0/schema/openAPIV3Schema";
        definition.pointer_mut(schema).expect("a schema")["maximum"] = u64::MAX.into();

        let encoded = crate::codec::protobuf::encode(definition.to_string().as_bytes()).expect("protobuf");
        let decoded = crate::codec::protobuf::decode(&encoded).expect("protobuf");
        assert_eq!(decoded.pointer(schema).expect("a schema")["maximum"], u64::MAX as f64);
    }

    #[test]
    fn escaping_round_trips_every_byte() {
        let all: Vec<u8> = (0..=255).collect();
        assert_eq!(unescape(&all.escape_ascii().to_string()), all);
    }
}
