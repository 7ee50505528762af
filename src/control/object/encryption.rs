//! Encryption of Secrets at rest. A Secret is encrypted before it is proposed, so the log, the state, its history and
//! snapshots hold only ciphertext. It is decrypted only when it is served. The stored form is:
//!
//! ```text
//! {"apiVersion":"v1","kind":"Secret","metadata":{"name":…,"labels":…},"type":…,
//!  "sealed":{"key":"1f0c…","blob":"base64 of the ciphertext of {"annotations":…,"data":…,"immutable":…}"}}
//! ```
//!
//! Metadata other than annotations stays readable, so controllers and the garbage collector can work on encrypted
//! Secrets and write them back with the ciphertext unchanged. Annotations are encrypted because `kubectl apply` stores
//! a copy of the data there. The header field [`KEY_ID_FIELD`] names the key, so that key rotation can find the
//! remaining Secrets without parsing them.
//!
//! The caller provides the cipher, because this crate uses no randomness. A [`SecretEncryptor`] must produce the same
//! ciphertext for the same plaintext and associated data; otherwise rewriting an unchanged object would count as a
//! change.
//!
//! **Invariant:** decrypting an encrypted object returns the original, and encrypting an encrypted object changes
//! nothing.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use objects::kinds::builtin::SECRET;
use objects::meta;
use objects::quarantine::Quarantined;
use serde_json::{Map, Value, json};
use state::resource::SECRETS;
use state::{Key, PutObjectOp, Record, Resource};

use crate::context::{EncryptionError, SecretEncryptor};
use crate::object::header::ObjectHeader;
use crate::object::{quarantine, record};

/// The record header field that holds the ID of the key with which the body is encrypted.
pub const KEY_ID_FIELD: &str = "hactl.io/sealed";
/// The JSON member of a stored Secret that holds the key ID and the ciphertext.
const ENVELOPE_MEMBER: &str = "sealed";

/// Returns whether objects under this storage key are encrypted at rest, which is true for Secrets.
pub fn is_encrypted_resource(key: &Key) -> bool {
    Resource::of(key) == SECRETS
}

/// Returns the ID of the key that a record is encrypted with, or `None` for a plaintext record.
pub fn key_id(record: &Record) -> Option<&str> {
    record.header.fields.get(KEY_ID_FIELD)
}

/// Encrypts a `Put` of a Secret. Any other `Put`, or one that is already encrypted, is returned unchanged.
///
/// # Errors
/// Fails if [`SecretEncryptor::encrypt`] fails.
pub fn encrypt_put(put: PutObjectOp, encryptor: &dyn SecretEncryptor) -> Result<PutObjectOp, EncryptionError> {
    if !is_encrypted_resource(&put.key) || put.header.fields.contains_key(KEY_ID_FIELD) {
        return Ok(put);
    }
    let kind = &*SECRET;
    let mut record = Record {
        header: put.header,
        body: put.body,
        split: put.split,
        managed_fields: put.managed_fields,
        created: 0,
        revision: 0,
    };
    // This version is not stored yet, so a crash on it must not quarantine the one that is.
    record.header.uid.clear();
    let object = encrypt_object(&record::parse(&record)?, encryptor)?;
    let fresh = record::put(kind, &object)?;
    Ok(PutObjectOp { managed_fields: record.managed_fields, ..fresh })
}

/// Returns the plaintext form of a record. A record that is not encrypted is borrowed unchanged.
///
/// # Errors
/// Fails if the record cannot be decrypted. The message never contains the ciphertext.
pub fn decrypt_record<'a>(
    record: &'a Record,
    encryptor: Option<&dyn SecretEncryptor>,
) -> Result<Cow<'a, Record>, EncryptionError> {
    if key_id(record).is_none() {
        return Ok(Cow::Borrowed(record));
    }
    let encryptor = encryptor.ok_or(EncryptionError::NoKeys)?;
    if quarantine::contains(record) {
        return Err(EncryptionError::Quarantined(Quarantined(ObjectHeader::new(record).name().to_owned())));
    }

    let _scope = quarantine::suspect(record).enter();
    let object = decrypt_object(record::parse(record)?, encryptor)?;
    let plaintext = record::put(&SECRET, &object)?;
    Ok(Cow::Owned(Record {
        header: plaintext.header,
        body: plaintext.body,
        split: plaintext.split,
        managed_fields: record.managed_fields.clone(),
        created: record.created,
        revision: record.revision,
    }))
}

/// Returns a `Put` that re-encrypts a record with the current key, for key rotation, or `None` if it already uses that
/// key.
///
/// # Errors
/// Fails if the record cannot be decrypted or encrypted.
pub fn reencrypt(record: &Record, encryptor: &dyn SecretEncryptor) -> Result<Option<PutObjectOp>, EncryptionError> {
    let decrypted = decrypt_record(record, Some(encryptor))?;
    let put = record::put(&SECRET, &record::parse(&decrypted)?)?;
    let put = encrypt_put(PutObjectOp { managed_fields: decrypted.managed_fields.clone(), ..put }, encryptor)?;
    Ok((put.body != record.body).then_some(put))
}

/// Returns the associated data of a Secret (namespace, name and UID), so that ciphertext copied to another Secret does
/// not decrypt.
fn associated_data(object: &Value) -> String {
    format!("secret/{}/{}/{}", meta::namespace(object), meta::name(object), meta::uid(object))
}

fn encrypt_object(object: &Value, encryptor: &dyn SecretEncryptor) -> Result<Value, EncryptionError> {
    let mut shell = object.clone();
    let mut inner = Map::new();
    if let Some(annotations) = meta::remove(&mut shell, &["metadata", "annotations"]) {
        inner.insert("annotations".into(), annotations);
    }
    let Value::Object(members) = &mut shell else { return Err(EncryptionError::NotAnObject) };
    let kept = ["apiVersion", "kind", "metadata", "type"];
    let hidden: Vec<String> = members.keys().filter(|name| !kept.contains(&name.as_str())).cloned().collect();
    for name in hidden {
        if let Some(value) = members.remove(&name) {
            inner.insert(name, value);
        }
    }
    let plaintext = record::canonical(&Value::Object(inner))?;
    match encryptor.encrypt(&associated_data(object), &plaintext)? {
        None => Ok(object.clone()),
        Some((key, ciphertext)) => {
            meta::set(&mut shell, &[ENVELOPE_MEMBER], json!({"key": key, "blob": STANDARD.encode(ciphertext)}));
            Ok(shell)
        }
    }
}

fn decrypt_object(mut object: Value, encryptor: &dyn SecretEncryptor) -> Result<Value, EncryptionError> {
    let Some(envelope) = meta::remove(&mut object, &[ENVELOPE_MEMBER]) else { return Ok(object) };
    let damaged = || EncryptionError::Damaged { name: meta::name(&object).to_owned() };
    let ciphertext = STANDARD.decode(meta::text(&envelope, &["blob"])).map_err(|_| damaged())?;
    let plaintext = encryptor.decrypt(meta::text(&envelope, &["key"]), &associated_data(&object), &ciphertext)?;
    let inner: Map<String, Value> = serde_json::from_slice(&plaintext).map_err(|_| damaged())?;
    for (name, value) in inner {
        let path: &[&str] = if name == "annotations" { &["metadata", "annotations"] } else { &[&name] };
        meta::set(&mut object, path, value);
    }
    Ok(object)
}

/// Returns the ID of the key that a parsed object is encrypted with, for the record header.
pub(crate) fn key_id_in_object(object: &Value) -> Option<&str> {
    Some(meta::text(object, &[ENVELOPE_MEMBER, "key"])).filter(|key| !key.is_empty())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// A fake encryptor that reverses the bytes and appends the associated data and the key ID.
    #[derive(Debug)]
    struct FakeSecretEncryptor(&'static str);

    impl SecretEncryptor for FakeSecretEncryptor {
        fn encrypt(
            &self,
            associated_data: &str,
            plaintext: &[u8],
        ) -> Result<Option<(String, Vec<u8>)>, EncryptionError> {
            let ciphertext =
                plaintext.iter().rev().copied().chain(format!("|{associated_data}|{}", self.0).bytes()).collect();
            Ok((!self.0.is_empty()).then(|| (self.0.to_owned(), ciphertext)))
        }

        fn decrypt(&self, key: &str, associated_data: &str, ciphertext: &[u8]) -> Result<Vec<u8>, EncryptionError> {
            let end = format!("|{associated_data}|{key}");
            let body = ciphertext
                .strip_suffix(end.as_bytes())
                .ok_or_else(|| EncryptionError::Cipher("wrong associated data".into()))?;
            Ok(body.iter().rev().copied().collect())
        }
    }

    fn secret() -> Value {
        json!({
            "apiVersion": "v1", "kind": "Secret", "type": "Opaque", "immutable": true,
            "metadata": {
                "name": "a", "namespace": "b", "uid": "u", "labels": {"x": "y"}, "resourceVersion": "7",
                "annotations": {"kubectl.kubernetes.io/last-applied-configuration": "{\"data\":\"aHVudGVyMg==\"}"},
                "managedFields": [{"manager": "m"}],
            },
            "data": {"password": "aHVudGVyMg=="},
        })
    }

    fn stored(put: PutObjectOp) -> Arc<Record> {
        Arc::new(Record {
            header: put.header,
            body: put.body,
            split: put.split,
            managed_fields: put.managed_fields,
            created: 3,
            revision: 7,
        })
    }

    #[test]
    fn secrets_are_stored_encrypted_and_round_trip() {
        let put = encrypt_put(record::put(&SECRET, &secret()).unwrap(), &FakeSecretEncryptor("k1")).unwrap();
        let text = String::from_utf8_lossy(&put.body);
        assert!(!text.contains("aHVudGVyMg") && !text.contains("last-applied"), "{text}");
        assert_eq!(put.header.fields.get(KEY_ID_FIELD), Some("k1"));
        assert_eq!(put.header.labels.get("x"), Some("y"));
        let record = stored(put);
        let plaintext = decrypt_record(&record, Some(&FakeSecretEncryptor("k2"))).unwrap();
        assert_eq!(record::parse_complete(&plaintext).expect("readable"), secret());
        assert_eq!(key_id(&plaintext), None);
        assert!(decrypt_record(&record, None).is_err());
    }

    #[test]
    fn encryption_is_deterministic_and_rotation_changes_the_key() {
        let once = encrypt_put(record::put(&SECRET, &secret()).unwrap(), &FakeSecretEncryptor("k1")).unwrap();
        let twice = encrypt_put(record::put(&SECRET, &secret()).unwrap(), &FakeSecretEncryptor("k1")).unwrap();
        assert_eq!(once, twice);
        assert_eq!(
            encrypt_put(once.clone(), &FakeSecretEncryptor("k2")).unwrap(),
            once,
            "an encrypted Put is unchanged"
        );
        let record = stored(once);
        assert_eq!(reencrypt(&record, &FakeSecretEncryptor("k1")).unwrap(), None);
        let fresh = reencrypt(&record, &FakeSecretEncryptor("k2")).unwrap().expect("re-encrypted");
        assert_eq!(fresh.header.fields.get(KEY_ID_FIELD), Some("k2"));
        assert_eq!(
            record::parse_complete(&decrypt_record(&stored(fresh), Some(&FakeSecretEncryptor("k2"))).unwrap())
                .expect("readable"),
            secret()
        );
    }

    #[test]
    fn a_metadata_update_keeps_the_ciphertext() {
        let put = encrypt_put(record::put(&SECRET, &secret()).unwrap(), &FakeSecretEncryptor("k1")).unwrap();
        let mut object = record::parse_complete(&stored(put)).expect("readable");
        meta::set(&mut object, &["metadata", "finalizers"], json!(["f"]));
        let back = record::put(&SECRET, &object).unwrap();
        assert_eq!(back.header.fields.get(KEY_ID_FIELD), Some("k1"));
        let back = stored(back);
        let plaintext = decrypt_record(&back, Some(&FakeSecretEncryptor("k1"))).unwrap();
        assert_eq!(
            meta::text(&record::parse_complete(&plaintext).expect("readable"), &["data", "password"]),
            "aHVudGVyMg=="
        );
    }

    #[test]
    fn moved_ciphertext_does_not_decrypt_and_no_key_means_plaintext() {
        let put = encrypt_put(record::put(&SECRET, &secret()).unwrap(), &FakeSecretEncryptor("k1")).unwrap();
        let mut object = record::parse_complete(&stored(put)).expect("readable");
        meta::set(&mut object, &["metadata", "name"], "other".into());
        let moved = stored(record::put(&SECRET, &object).unwrap());
        assert!(decrypt_record(&moved, Some(&FakeSecretEncryptor("k1"))).is_err());
        let plaintext = record::put(&SECRET, &secret()).unwrap();
        assert_eq!(encrypt_put(plaintext.clone(), &FakeSecretEncryptor("")).unwrap(), plaintext);
    }
}
