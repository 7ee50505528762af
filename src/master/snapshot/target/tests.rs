//! Tests of both snapshot destinations. The bucket is a small fake S3 server over real HTTP.

use std::collections::BTreeMap;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path as Parameter, Query, State as Shared};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use parking_lot::Mutex;
use state::{Command, Key, PutObjectOp, RaftEntryId, RecordHeader, State, StoreTransactionOp};

use super::*;
use crate::snapshot::{SnapshotRecoveryKey, open};

#[test]
fn only_absolute_paths_and_s3_urls_are_destinations() {
    assert!(matches!(SnapshotDestination::parse("/var/backups/hactl", None), Ok(SnapshotDestination::Directory(_))));
    for wrong in ["backups", "s3://", "ftp://x", "https://x/y"] {
        assert!(SnapshotDestination::parse(wrong, None).is_err(), "{wrong}");
    }
}

/// A fake S3 bucket: its objects, and the parts of the upload in progress.
#[derive(Clone, Default)]
struct FakeS3Bucket {
    objects: Arc<Mutex<BTreeMap<String, Vec<u8>>>>,
    parts: Arc<Mutex<BTreeMap<u32, Vec<u8>>>>,
}

type S3QueryParams = Query<BTreeMap<String, String>>;

async fn objects(
    Shared(bucket): Shared<FakeS3Bucket>,
    method: Method,
    Parameter(key): Parameter<String>,
    Query(params): S3QueryParams,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let signed = headers.get("authorization").and_then(|value| value.to_str().ok()).unwrap_or_default();
    if !signed.starts_with("AWS4-HMAC-SHA256 Credential=AKID/") {
        return (StatusCode::FORBIDDEN, "not signed").into_response();
    }
    let mut objects = bucket.objects.lock();
    let mut parts = bucket.parts.lock();
    match method {
        Method::POST if params.contains_key("uploads") => {
            "<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>".into_response()
        }
        Method::PUT => {
            let number = params["partNumber"].parse().expect("a number");
            parts.insert(number, body.to_vec());
            ([("ETag", format!("\"{number}\""))], "").into_response()
        }
        Method::POST => {
            objects.insert(key, std::mem::take(&mut *parts).into_values().flatten().collect());
            "<CompleteMultipartUploadResult><ETag>\"all\"</ETag></CompleteMultipartUploadResult>".into_response()
        }
        Method::DELETE => {
            objects.remove(&key);
            StatusCode::NO_CONTENT.into_response()
        }
        _ => StatusCode::METHOD_NOT_ALLOWED.into_response(),
    }
}

async fn list(Shared(bucket): Shared<FakeS3Bucket>, Query(params): S3QueryParams) -> String {
    let prefix = params.get("prefix").cloned().unwrap_or_default();
    let objects = bucket.objects.lock();
    let rows: String = objects
        .iter()
        .filter(|(key, _)| key.starts_with(&prefix))
        .map(|(key, bytes)| {
            format!(
                "<Contents><Key>{key}</Key><LastModified>2026-01-01T00:00:00.000Z</LastModified><ETag>x</ETag><Size>{}</Size></Contents>",
                bytes.len()
            )
        })
        .collect();
    format!("<ListBucketResult>{rows}</ListBucketResult>")
}

async fn bucket() -> (FakeS3Bucket, SnapshotDestination) {
    let bucket = FakeS3Bucket::default();
    let routes = Router::new()
        .route("/vault", axum::routing::get(list))
        .route("/vault/{*key}", axum::routing::any(objects))
        .layer(axum::extract::DefaultBodyLimit::disable())
        .with_state(bucket.clone());
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let address = listener.local_addr().expect("address");
    tokio::spawn(async move { axum::serve(listener, routes).await });
    let endpoint = format!("http://{address}");
    let secret =
        [("AWS_ENDPOINT_URL", endpoint.as_str()), ("AWS_ACCESS_KEY_ID", "AKID"), ("AWS_SECRET_ACCESS_KEY", "secret")];
    let secret = Values::from(secret.map(|(key, value)| (key.to_owned(), value.to_owned())));
    let settings = s3::from_secret(&secret).expect("valid");
    let store = Arc::new(s3::build_bucket(settings, "vault", s3::S3HttpConnector::default()).expect("a bucket"));
    let folder = object_store::path::Path::from("backups/one");
    (bucket, SnapshotDestination::ObjectStore { store, folder, url: "s3://vault/backups/one".into() })
}

fn snapshot_source(key: &SnapshotRecoveryKey) -> SnapshotFileInputs {
    let mut state = State::default();
    let put = PutObjectOp {
        key: Key::namespace("a"),
        header: RecordHeader { uid: "u".into(), ..RecordHeader::default() },
        // Large enough for more than one upload part.
        body: (0..10 << 20).map(|at: u32| (at.wrapping_mul(2_654_435_761) >> 11) as u8).collect::<Vec<u8>>().into(),
        ..PutObjectOp::default()
    };
    state.apply(
        RaftEntryId { term: 1, index: 1 },
        &Command { ops: vec![StoreTransactionOp::put(put)], ..Command::default() },
    );
    let header = content::header(&state, "c-1", 1, 1_700_000_000, &key.recipient());
    SnapshotFileInputs::from_state(state, header, key)
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshots_can_be_written_listed_and_deleted() {
    let key = SnapshotRecoveryKey::generate();
    let dir = tempfile::tempdir().expect("dir");
    let (bucket, store) = bucket().await;
    for target in [SnapshotDestination::Directory(dir.path().join("backups")), store] {
        assert_eq!(target.list().await.expect("names"), [""; 0], "{target}");
        target.put("one.snapshot", snapshot_source(&key)).await.expect("put");
        assert_eq!(target.list().await.expect("names"), ["one.snapshot"], "{target}");
        let bytes = match &target {
            SnapshotDestination::Directory(dir) => std::fs::read(dir.join("one.snapshot")).expect("read"),
            SnapshotDestination::ObjectStore { .. } => bucket.objects.lock()["backups/one/one.snapshot"].clone(),
        };
        assert_eq!(open(&mut bytes.as_slice(), &key).expect("whole").header.objects, 1, "{target}");
        target.remove("one.snapshot").await.expect("remove");
        assert_eq!(target.list().await.expect("names"), [""; 0], "{target}");
    }
}

#[tokio::test]
async fn a_snapshot_that_would_fill_the_disk_is_rejected() {
    let dir = tempfile::tempdir().expect("dir");
    let target = SnapshotDestination::Directory(dir.path().join("not/created/yet"));
    for (bytes, reserve_bytes) in [(u64::MAX, 0), (0, u64::MAX)] {
        let error = target.check_free_space(bytes, reserve_bytes).await.expect_err("no room").to_string();
        assert!(error.contains("change snapshot-dir"), "{error}");
    }
}
