//! One stored object: a header that controllers and selectors read without parsing, and the JSON body as bytes.

use std::io::Write;

use bytes::{Buf, BufMut, Bytes};
use prost::DecodeError;
use prost::encoding::{DecodeContext, WireType, int64, message, skip_field, string};

use crate::{Revision, StringMap};

/// One entry of `metadata.ownerReferences`, reduced to the fields that controllers and the garbage collector need.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct StoredOwnerReference {
    /// UID of the owner object.
    #[prost(string, tag = "1")]
    pub uid: String,
    /// Whether the owner is the object's managing controller.
    #[prost(bool, tag = "2")]
    pub controller: bool,
    /// Whether foreground deletion of the owner waits for this object (`blockOwnerDeletion`).
    #[prost(bool, tag = "3")]
    pub block_deletion: bool,
}

/// The metadata of a stored object that selectors, controllers and indexes read without parsing its JSON. The proposer
/// computes it from the body.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecordHeader {
    /// The object's `metadata.uid`.
    pub uid: String,
    /// The object's `metadata.labels`.
    pub labels: StringMap,
    /// The object's `metadata.ownerReferences`, in reduced form.
    pub owners: Vec<StoredOwnerReference>,
    /// Values extracted from the body for field selectors and controllers, keyed by names such as `status.phase` or
    /// `spec.nodeName`.
    pub fields: StringMap,
    /// Cluster-wide unique values that the object holds, such as `clusterip/10.96.0.7`, `nodeport/TCP/30007` or
    /// `podcidr/10.244.3.0/24`.
    pub allocations: Vec<String>,
    /// Name of the node that the Pod is bound to. Empty for unbound Pods and for all other kinds.
    pub node: String,
    /// `metadata.deletionTimestamp` in milliseconds since the Unix epoch; 0 if the object is not being deleted.
    pub deletion_ms: i64,
    /// `metadata.creationTimestamp` in milliseconds since the Unix epoch.
    pub creation_ms: i64,
    /// The object's `metadata.generation`; 0 if it has none.
    pub generation: i64,
    /// The object's `metadata.finalizers`.
    pub finalizers: Vec<String>,
}

/// Protobuf encoding of a record header. Fields 2 and 4 are `map<string, string>`, and field 3 is a repeated
/// [`StoredOwnerReference`].
impl prost::Message for RecordHeader {
    fn encode_raw(&self, out: &mut impl BufMut) {
        encode_text(1, &self.uid, out);
        self.labels.encode(2, out);
        message::encode_repeated(3, &self.owners, out);
        self.fields.encode(4, out);
        string::encode_repeated(5, &self.allocations, out);
        encode_text(6, &self.node, out);
        for (tag, number) in self.numbers() {
            if number != 0 {
                int64::encode(tag, &number, out);
            }
        }
        string::encode_repeated(10, &self.finalizers, out);
    }

    fn encoded_len(&self) -> usize {
        let text = |tag, text: &String| if text.is_empty() { 0 } else { string::encoded_len(tag, text) };
        let number = |(tag, number)| if number == 0 { 0 } else { int64::encoded_len(tag, &number) };
        text(1, &self.uid)
            + self.labels.encoded_len(2)
            + message::encoded_len_repeated(3, &self.owners)
            + self.fields.encoded_len(4)
            + string::encoded_len_repeated(5, &self.allocations)
            + text(6, &self.node)
            + self.numbers().into_iter().map(number).sum::<usize>()
            + string::encoded_len_repeated(10, &self.finalizers)
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        from: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        match tag {
            1 => string::merge(wire_type, &mut self.uid, from, context),
            2 => self.labels.merge(wire_type, from, context),
            3 => message::merge_repeated(wire_type, &mut self.owners, from, context),
            4 => self.fields.merge(wire_type, from, context),
            5 => string::merge_repeated(wire_type, &mut self.allocations, from, context),
            6 => string::merge(wire_type, &mut self.node, from, context),
            7 => int64::merge(wire_type, &mut self.deletion_ms, from, context),
            8 => int64::merge(wire_type, &mut self.creation_ms, from, context),
            9 => int64::merge(wire_type, &mut self.generation, from, context),
            10 => string::merge_repeated(wire_type, &mut self.finalizers, from, context),
            _ => skip_field(wire_type, tag, from, context),
        }
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

impl RecordHeader {
    fn numbers(&self) -> [(u32, i64); 3] {
        [(7, self.deletion_ms), (8, self.creation_ms), (9, self.generation)]
    }

    /// Releases the excess capacity left over from decoding.
    pub(crate) fn shrink(&mut self) {
        self.uid.shrink_to_fit();
        self.labels.shrink();
        self.owners.shrink_to_fit();
        self.fields.shrink();
        self.allocations.shrink_to_fit();
        self.node.shrink_to_fit();
        self.finalizers.shrink_to_fit();
    }
}

fn encode_text(tag: u32, text: &String, out: &mut impl BufMut) {
    if !text.is_empty() {
        string::encode(tag, text, out);
    }
}

/// One stored version of one object. The state, its history and all readers share it through an `Arc`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    /// Metadata that can be read without parsing the body.
    pub header: RecordHeader,
    /// The object's JSON without `metadata.resourceVersion` and `metadata.managedFields`.
    pub body: Bytes,
    /// Byte offset in `body` at which the quoted revision is inserted, directly after `"resourceVersion":`.
    pub split: u32,
    /// JSON array of the object's `metadata.managedFields`; empty if there are none.
    pub managed_fields: Bytes,
    /// Revision at which the object was created, like etcd's `create_revision`.
    pub created: Revision,
    /// Revision at which this version was written, like etcd's `mod_revision`.
    pub revision: Revision,
}

impl Record {
    /// Appends the complete JSON object to `out`: body, revision and managed fields, without parsing.
    pub fn write_json(&self, out: &mut Vec<u8>) {
        self.write_json_at(self.revision, out);
    }

    /// Appends the object's JSON with the given `resourceVersion`. A delete event shows the last version at the
    /// revision of the deletion.
    pub fn write_json_at(&self, revision: Revision, out: &mut Vec<u8>) {
        let (head, tail) = self.split_body();
        self.write_around_revision(head, revision, tail, out);
    }

    /// Appends the object's JSON without `apiVersion` and `kind`, as the items of a list have it.
    pub fn write_json_without_type(&self, out: &mut Vec<u8>) {
        const METADATA: &[u8] = b"\"metadata\":";
        let (mut head, tail) = self.split_body();
        // A body begins with `apiVersion`, `kind` and `metadata`.
        if let Some(start) = head.windows(METADATA.len()).position(|text| text == METADATA) {
            out.push(b'{');
            head = &head[start..];
        }
        self.write_around_revision(head, self.revision, tail, out);
    }

    fn split_body(&self) -> (&[u8], &[u8]) {
        self.body.split_at((self.split as usize).min(self.body.len()))
    }

    fn write_around_revision(&self, head: &[u8], revision: Revision, tail: &[u8], out: &mut Vec<u8>) {
        out.reserve(head.len() + tail.len() + self.managed_fields.len() + 40);
        out.extend_from_slice(head);
        // Writing into memory cannot fail.
        let _ = write!(out, "\"{revision}\"");
        if !self.managed_fields.is_empty() {
            out.extend_from_slice(b",\"managedFields\":");
            out.extend_from_slice(&self.managed_fields);
        }
        out.extend_from_slice(tail);
    }

    /// Returns the JSON of the object with `resourceVersion`, but without `managedFields`.
    pub fn json_without_managers(&self) -> Vec<u8> {
        let (head, tail) = self.split_body();
        [head, format!("\"{}\"", self.revision).as_bytes(), tail].concat()
    }

    /// Returns the complete JSON of the object, including `resourceVersion` and `managedFields`.
    pub fn json(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.write_json(&mut out);
        out
    }
}
