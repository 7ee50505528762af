//! Golden bytes of every stored or sent format. `HACTL_UPDATE=1 cargo test -p state golden` regenerates them.

use prost::Message;

use super::*;
use crate::codec::{DatabaseRowWrite, dump, meta, rows};
use crate::{CompactHistoryOp, ExceededQuotaLimit, PreconditionKind, QuotaExceeded, RaiseVersionOp};

fn check(name: &str, bytes: &[u8], golden: &[u8]) {
    if std::env::var_os("HACTL_UPDATE").is_some() {
        let path = format!("{}/../../tests/golden/state/{name}.bin", env!("CARGO_MANIFEST_DIR"));
        std::fs::write(path, bytes).expect("golden bytes can be written");
        return;
    }
    assert!(
        bytes == golden,
        "the bytes of {name} have changed. Logs, stored states and masters of other versions hold the old form: \
         changing a format is a visible decision (append a field; never change one)"
    );
}

fn fully_populated_put() -> PutObjectOp {
    let mut put = test_object("a/x").node("n1").allocations(&["ip/1"]).owned_by(&["uid-o"]).terminating().0;
    put.managed_fields = Bytes::from_static(b"[{}]");
    put.header.owners[0].controller = true;
    put.header.owners[0].block_deletion = true;
    put.header.labels.insert("app", "web");
    put.header.fields.insert("status.phase", "Running");
    put.header.creation_ms = 1_700_000_000_000;
    put.header.generation = 2;
    put.header.finalizers.push("example.com/f".into());
    put
}

#[test]
fn commands() {
    let full = Command {
        proposal: Bytes::copy_from_slice(&7u128.to_be_bytes()),
        term: 3,
        time_ms: 1_700_000_000_001,
        preconditions: vec![
            Precondition::absent(Key::new("apps", "deployments", "a", "web")),
            Precondition::exists(key("@a")),
            Precondition::revision(key("a/x"), 5),
            Precondition { key: key("n1"), condition: Some(PreconditionKind::Uid("uid-n1".into())) },
        ],
        ops: vec![
            StoreTransactionOp::put(fully_populated_put()),
            delete("a/y"),
            StoreTransactionOp { kind: Some(op::OpKind::Compact(CompactHistoryOp { revision: 300 })) },
            StoreTransactionOp { kind: Some(op::OpKind::RaiseVersion(RaiseVersionOp { version: 2 })) },
        ],
        system: false,
    };
    // `system` is the last field, and is left out when it is false.
    let system = Command { system: true, ..full.clone() }.encode_to_vec();
    assert_eq!(system, [full.encode_to_vec().as_slice(), &[0x30, 1]].concat());
    let golden = include_bytes!("../../../tests/golden/state/command.bin");
    check("command", &full.encode_to_vec(), golden);
    assert_eq!(Command::decode(golden.as_slice()), Ok(full));
}

#[test]
fn outcomes() {
    let refusals = [
        CommandRejection::AlreadyExists(key("a/x")),
        CommandRejection::NotFound(key("a/x")),
        CommandRejection::Conflict(key("a/x")),
        CommandRejection::NamespaceMissing(key("@a")),
        CommandRejection::NamespaceTerminating(key("@a")),
        CommandRejection::AlreadyAllocated("ip/1 held by pods/a/x".into()),
        CommandRejection::InvalidBinding("node \"n1\" does not exist".into()),
        CommandRejection::Deposed(2),
        CommandRejection::Invalid("what".into()),
        CommandRejection::StoreFull("how much".into()),
        CommandRejection::QuotaExceeded(QuotaExceeded {
            quota_name: "q".into(),
            limits: vec![ExceededQuotaLimit { name: "pods".into(), requested: 1, used: 2, limit: 2 }],
        }),
    ];
    let mut bytes = accepted(9, &[8, 0, 9]).encode_length_delimited_to_vec();
    for refusal in refusals {
        bytes.extend(rejected(9, refusal).encode_length_delimited_to_vec());
    }
    check("outcomes", &bytes, include_bytes!("../../../tests/golden/state/outcomes.bin"));
}

/// Checks rows of every type, each encoded as key length, key, value length and value, followed by the state hash.
#[test]
fn stored_rows() {
    let mut state = state([vec![test_object("@a").put(), test_object("n1").put(), test_object("a/y").put()]]);
    let mut all = Vec::new();
    let mut write = |key: &[u8], value: &[u8]| {
        for part in [key, value] {
            all.extend((part.len() as u32).to_be_bytes());
            all.extend(part);
        }
    };
    let proposal = Bytes::copy_from_slice(&7u128.to_be_bytes());
    let applied = apply(
        &mut state,
        &Command {
            proposal,
            ..command(vec![StoreTransactionOp::put(fully_populated_put()), delete("a/y"), compact(2)])
        },
    );
    let mut changes = Vec::new();
    rows(&applied, &mut |row| changes.push(row));
    changes.push(meta(&state));
    for row in changes {
        match row {
            DatabaseRowWrite::Put(key, value) => write(&key, &value),
            DatabaseRowWrite::Delete(key) => write(&key, b"deleted"),
        }
    }
    for (key, value) in dump(&state) {
        write(&key, &value);
    }
    all.extend(state.hash().to_be_bytes());
    check("rows", &all, include_bytes!("../../../tests/golden/state/rows.bin"));
}
