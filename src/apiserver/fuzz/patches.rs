//! Fuzz targets for patches and server-side apply. An input is an object and a patch, separated by a zero byte.

use objects::{Kind, ServedKindSet, apply, meta, patch};
use serde_json::Value;

use super::bodies::{NOW, assert_write_path, kind_of};
use crate::codec::json::{parse_json, parse_yaml};

/// Splits an input into the object before the first zero byte and the bytes after it.
fn split_input(bytes: &[u8]) -> Option<(Value, &[u8])> {
    let at = bytes.iter().position(|byte| *byte == 0)?;
    Some((parse_json(&bytes[..at]).ok()?.value, &bytes[at + 1..]))
}

/// Fuzzes JSON patch, merge patch and strategic merge patch.
pub fn patch(bytes: &[u8]) {
    let Some((object, patch)) = split_input(bytes) else { return };
    let Ok(parsed) = parse_json(patch) else { return };
    let patch = parsed.value;
    let kind = kind_of(&object).or_else(|| ServedKindSet::builtin().by_resource("", "pods")).expect("pods");
    let mut patched = object.clone();
    if patch::json_patch(&mut patched, &patch).is_err() {
        assert_eq!(patched, object, "a failed patch must change nothing");
    }
    assert_write_path(patched);
    assert_idempotent(&object, &patch, patch::merge);
    assert_idempotent(&object, &patch, |object, patch| patch::strategic(kind, object, patch));
}

/// Asserts that a declarative patch is atomic and idempotent.
fn assert_idempotent(
    object: &Value,
    patch: &Value,
    apply: impl Fn(&mut Value, &Value) -> Result<(), patch::PatchError>,
) {
    let mut first = object.clone();
    if apply(&mut first, patch).is_err() {
        assert_eq!(&first, object, "a failed patch must change nothing");
        return;
    }
    let mut second = first.clone();
    if apply(&mut second, patch).is_ok() {
        assert_eq!(second, first, "{object} patched with {patch} twice");
    }
    assert_write_path(first);
}

/// Fuzzes server-side apply and the tracking of `managedFields`.
pub fn apply(bytes: &[u8]) {
    let Some((live, applied)) = split_input(bytes) else { return };
    let Ok(parsed) = parse_yaml(applied) else { return };
    let mut applied = parsed.value;
    let Some(kind) = kind_of(&applied) else { return };
    if kind.decode_configuration(&mut applied).is_err() {
        return;
    }
    let live = decode_live(kind, live);
    let later = NOW + jiff::SignedDuration::from_hours(1);
    let write = |manager, now| apply::FieldManagerContext::new(kind, manager, "", now);
    let Ok(first) = apply::apply(live.as_ref(), &applied, &write("one", NOW), true) else { return };
    assert_write_path(first.clone());
    if meta::at(&first, &["metadata", "managedFields"]).is_none() {
        // An empty apply owns no fields, so a second apply would be treated as the first one.
        return;
    }
    let second = apply::apply(Some(&first), &applied, &write("one", later), false);
    assert_eq!(second.as_ref(), Ok(&first), "{applied} applied twice");
    // A no-op update by another manager takes no ownership.
    let mut same = first.clone();
    apply::track_update(Some(&first), &mut same, &write("two", later));
    assert_eq!(same, first, "a no-op update must change nothing");
    // An update by another manager adds at most one `managedFields` entry.
    let Some(mut other) = live else { return };
    meta::remove(&mut other, &["metadata", "managedFields"]);
    apply::track_update(Some(&first), &mut other, &write("two", later));
    let owned = |object: &Value| meta::list(object, &["metadata", "managedFields"]).len();
    assert!(owned(&other) <= owned(&first) + 1, "{other}");
}

/// Returns the object if it decodes as `kind`, and so could be in the store.
fn decode_live(kind: &Kind, mut object: Value) -> Option<Value> {
    (kind_of(&object).is_some_and(|of| std::ptr::eq(of, kind)) && kind.decode(&mut object).is_ok()).then_some(object)
}
