//! Places an encoded protobuf body into a list or a watch stream without encoding it again.
//!
//! ```text
//! body:   "k8s\0" 1:typeMeta 2:object
//! item:                      2:object                 `items` is field 2 of every list
//! frame:  length  1:type 2:RawExtension { 1:body }    the length has 4 bytes, big-endian
//! ```
//!
//! A watch event has no envelope of its own. Upstream: `protobuf.RawSerializer` and `LengthDelimitedFramer`.

use bytes::{Buf, Bytes};
use prost::encoding::{WireType, decode_key, decode_varint, encode_key, encode_varint, encoded_len_varint, key_len};

use super::wire::{MAGIC, write_bytes};

/// The media type of a protobuf watch stream.
pub const WATCH_MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf;stream=watch";

/// Returns the part of a result of [`encode`](super::encode()) that is an item of a list, or `None` if it has no
/// envelope.
pub fn list_item(mut body: Bytes) -> Option<Bytes> {
    let mut rest = body.strip_prefix(MAGIC)?;
    decode_key(&mut rest).ok()?;
    let type_bytes = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
    let item_bytes = rest.len().checked_sub(type_bytes)?;
    body.advance(body.len() - item_bytes);
    Some(body)
}

/// Appends the frame of a watch event, whose type is a word such as `ADDED`.
pub fn write_frame(event_type: &str, body: &[u8], out: &mut Vec<u8>) {
    let field_bytes = |content: usize| key_len(1) + encoded_len_varint(content as u64) + content;
    let extension_bytes = field_bytes(body.len());
    let event_bytes = field_bytes(event_type.len()) + field_bytes(extension_bytes);

    out.reserve(size_of::<u32>() + event_bytes);
    out.extend_from_slice(&(event_bytes as u32).to_be_bytes());
    write_bytes(1, event_type.as_bytes(), out);
    encode_key(2, WireType::LengthDelimited, out);
    encode_varint(extension_bytes as u64, out);
    write_bytes(1, body, out);
}

/// Splits a chunk of complete frames into their events, without the lengths.
pub fn split_frames(mut chunk: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || {
        let length = chunk.try_get_u32().ok()? as usize;
        (length <= chunk.len()).then(|| chunk.split_to(length))
    })
}

#[cfg(test)]
mod tests {
    use objects::{ServedKindSet, schema};

    use super::*;

    #[test]
    fn items_are_field_2_of_every_list() {
        let kinds = ServedKindSet::builtin();
        let stored = kinds.all().map(|kind| (kind.api_version(), kind.list_kind()));
        let served = kinds.served_versions().map(|version| (version.api_version(), version.list_kind()));
        for (api_version, kind) in stored.chain(served) {
            let list = schema::find_kind(&api_version, &kind).expect("a message");
            assert_eq!(list.json_field("items").expect("items").tag, 2, "{kind}");
        }
    }

    #[test]
    fn frames_have_a_length_and_no_envelope() {
        let mut out = Vec::new();
        write_frame("ADDED", b"k8s\0", &mut out);
        assert_eq!(out, b"\0\0\0\x0f\x0a\x05ADDED\x12\x06\x0a\x04k8s\0");

        write_frame("ERROR", &[0; 126], &mut out);
        assert_eq!(split_frames(out.into()).map(|event| event.len()).collect::<Vec<_>>(), [15, 138]);
    }
}
