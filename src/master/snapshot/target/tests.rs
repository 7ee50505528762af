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
use crate::snapshot::{SnapshotRecoveryKey, check, open};

#[test]
fn only_absolute_paths_and_s3_urls_are_destinations() {
    assert!(matches!(SnapshotDestination::parse("/var/backups/hactl", None), Ok(SnapshotDestination::Directory(_))));
    for wrong in ["backups", "s3://", "s3://a b/c", "s3://key:sec/ret@bucket", "ftp://x", "https://x/y"] {
        assert!(SnapshotDestination::parse(wrong, None).is_err(), "{wrong}");
    }
}

#[test]
fn a_bucket_names_its_server_without_credentials() {
    for (url, expected) in [
        (None, ""),
        (Some("https://s3.example.com/"), "https://s3.example.com"),
        (Some("http://me:hidden@127.0.0.1:9000/s3?token=hidden"), "http://127.0.0.1:9000/s3"),
    ] {
        let mut secret =
            Values::from(["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|key| (key.to_owned(), "a".to_owned())));
        secret.extend(url.map(|url| ("AWS_ENDPOINT_URL".to_owned(), url.to_owned())));
        let target = SnapshotDestination::parse("s3://vault/backups", Some(&secret)).expect("valid");
        assert_eq!(target.endpoint(), expected);
    }
}

/// A fake S3 bucket: its objects, and the parts of the upload in progress.
#[derive(Clone, Default)]
struct FakeS3Bucket {
    objects: Arc<Mutex<BTreeMap<String, Vec<u8>>>>,
    parts: Arc<Mutex<BTreeMap<u32, Vec<u8>>>>,
    /// The number of further downloads that break off halfway.
    broken_downloads: Arc<Mutex<usize>>,
}

/// The number of keys on one page of a listing.
const PAGE_KEYS: usize = 2;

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
    // The rule of Amazon S3 for a bucket with object lock.
    if method == Method::PUT && !headers.contains_key("x-amz-checksum-sha256") {
        return (StatusCode::BAD_REQUEST, "no checksum").into_response();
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
        Method::GET => match objects.get(&key) {
            Some(bytes) => download(&bucket, bytes, &headers),
            None => (StatusCode::NOT_FOUND, "<Error><Code>NoSuchKey</Code></Error>").into_response(),
        },
        Method::DELETE => {
            objects.remove(&key);
            StatusCode::NO_CONTENT.into_response()
        }
        _ => StatusCode::METHOD_NOT_ALLOWED.into_response(),
    }
}

fn download(bucket: &FakeS3Bucket, object: &[u8], headers: &HeaderMap) -> Response {
    let range = headers.get("range").map(|range| range.to_str().expect("text"));
    let start = range.and_then(|range| range.strip_prefix("bytes=")?.split_once('-'));
    let start: usize = start.map_or(0, |(start, _)| start.parse().expect("a number"));
    let rest = Bytes::copy_from_slice(&object[start..]);
    let status = if range.is_some() { StatusCode::PARTIAL_CONTENT } else { StatusCode::OK };
    let head = [
        ("etag", "x".to_owned()),
        ("content-length", rest.len().to_string()),
        ("content-range", format!("bytes {start}-{}/{}", object.len() - 1, object.len())),
    ];

    let mut broken = bucket.broken_downloads.lock();
    if *broken == 0 {
        return (status, head, rest).into_response();
    }
    *broken -= 1;
    let half = futures::stream::iter([Ok::<_, io::Error>(rest.slice(..rest.len() / 2))]);
    (status, head, axum::body::Body::from_stream(half)).into_response()
}

async fn list(Shared(bucket): Shared<FakeS3Bucket>, Query(params): S3QueryParams) -> String {
    let prefix = params.get("prefix").cloned().unwrap_or_default();
    let after = params.get("continuation-token").cloned().unwrap_or_default();
    let objects = bucket.objects.lock();
    let mut matches = objects.iter().filter(|(key, _)| key.starts_with(&prefix) && **key > after);

    let mut page = String::new();
    let mut last = "";
    for (key, bytes) in matches.by_ref().take(PAGE_KEYS) {
        let time = "<LastModified>2026-01-01T00:00:00.000Z</LastModified>";
        page += &match key[prefix.len()..].split_once('/') {
            Some((folder, _)) => format!("<CommonPrefixes><Prefix>{prefix}{folder}/</Prefix></CommonPrefixes>"),
            None => format!("<Contents><Key>{key}</Key>{time}<Size>{}</Size></Contents>", bytes.len()),
        };
        last = key.as_str();
    }
    if matches.next().is_some() {
        page += &format!("<NextContinuationToken>{last}</NextContinuationToken>");
    }
    format!("<ListBucketResult>{page}</ListBucketResult>")
}

async fn bucket() -> (FakeS3Bucket, SnapshotDestination) {
    let bucket = FakeS3Bucket::default();
    let routes = Router::new()
        .route("/vault", axum::routing::get(list))
        .route("/vault/{*key}", axum::routing::any(objects))
        .layer(axum::extract::DefaultBodyLimit::disable())
        .with_state(bucket.clone());
    (bucket, serve(routes).await)
}

/// Starts a server, and returns the folder `backups/one` of its bucket `vault`.
async fn serve(routes: Router) -> SnapshotDestination {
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
    SnapshotDestination::ObjectStore { store, folder, url: "s3://vault/backups/one".into(), endpoint }
}

async fn names(target: &SnapshotDestination) -> Vec<String> {
    target.list().await.expect("a listing").files.into_keys().collect()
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
async fn snapshots_can_be_written_listed_read_and_deleted() {
    let key = SnapshotRecoveryKey::generate();
    let dir = tempfile::tempdir().expect("dir");
    let (_, store) = bucket().await;
    for target in [SnapshotDestination::Directory(dir.path().join("backups")), store] {
        assert_eq!(names(&target).await, [""; 0], "{target}");
        target.put("one.snapshot", snapshot_source(&key)).await.expect("put");
        assert_eq!(names(&target).await, ["one.snapshot"], "{target}");
        let location = target.location("one.snapshot").expect("a location");
        let key = SnapshotRecoveryKey::parse(&key.secret()).expect("a copy");
        let opened = location.read(move |input| open(input, &key)).await.expect("whole");
        assert_eq!(opened.header.objects, 1, "{target}");
        target.remove("one.snapshot").await.expect("remove");
        assert_eq!(names(&target).await, [""; 0], "{target}");
    }
}

#[tokio::test]
async fn a_listing_has_the_snapshots_of_all_pages_and_no_other_files() {
    let dir = tempfile::tempdir().expect("dir");
    let (bucket, store) = bucket().await;
    let own = ["a.snapshot", "b [1].snapshot", "z.snapshot"];
    let foreign = ["one/notes.txt", "one/older/c.snapshot", "one-more/d.snapshot", "e.snapshot"].map(str::to_owned);
    for file in own.map(|name| format!("one/{name}")).into_iter().chain(foreign) {
        base::fs::replace_private(&dir.path().join(&file), "content").expect("write");
        bucket.objects.lock().insert(format!("backups/{file}"), b"content".to_vec());
    }

    for target in [SnapshotDestination::Directory(dir.path().join("one")), store] {
        let listing = target.list().await.expect("a listing");
        assert_eq!(listing.files, BTreeMap::from(own.map(|name| (name.to_owned(), 7))), "{target}");
        assert_eq!(Vec::from_iter(listing.folders), ["older"], "{target}");
        for name in own {
            let location = target.location(name).expect("a location");
            assert_eq!(location.to_string(), format!("{target}/{name}"));
            let content = location.read(|input| io::read_to_string(input).map_err(storage_error)).await;
            assert_eq!(content.expect("read"), "content");
        }
    }
}

#[tokio::test]
async fn a_listing_without_an_end_fails() {
    let page = "<ListBucketResult><NextContinuationToken>1</NextContinuationToken></ListBucketResult>";
    let target = serve(Router::new().fallback(move || async move { page })).await;
    let error = target.list().await.expect_err("too long").to_string();
    assert!(error.contains("pages"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broken_download_is_resumed_and_never_taken_for_a_damaged_snapshot() {
    let (bucket, target) = bucket().await;
    target.put("one.snapshot", snapshot_source(&SnapshotRecoveryKey::generate())).await.expect("put");
    let location = target.location("one.snapshot").expect("a location");

    *bucket.broken_downloads.lock() = 1;
    location.read(check).await.expect("resumed");

    *bucket.broken_downloads.lock() = usize::MAX;
    let error = location.read(check).await.expect_err("broken").to_string();
    assert!(error.starts_with("the download failed after"), "{error}");

    *bucket.broken_downloads.lock() = 0;
    bucket.objects.lock().get_mut("backups/one/one.snapshot").expect("the object").truncate(1 << 20);
    let error = location.read(check).await.expect_err("truncated").to_string();
    assert!(error.contains("the file ends early"), "{error}");
}

#[tokio::test]
async fn a_rejection_names_the_remedy_and_does_not_repeat_the_request() {
    for (status, code, expected) in [
        (StatusCode::FORBIDDEN, "InvalidAccessKeyId", "check AWS_ACCESS_KEY_ID"),
        (StatusCode::FORBIDDEN, "SignatureDoesNotMatch", "check AWS_SECRET_ACCESS_KEY"),
        (StatusCode::FORBIDDEN, "RequestTimeTooSkewed", "correct this machine's clock"),
        (StatusCode::NOT_FOUND, "NoSuchBucket", "check the bucket's name"),
        (StatusCode::MOVED_PERMANENTLY, "PermanentRedirect", "set AWS_REGION to eu-north-1"),
        (StatusCode::FORBIDDEN, "InvalidObjectState", "InvalidObjectState (the reason)"),
        (StatusCode::SERVICE_UNAVAILABLE, "SlowDown", "after 3 retries"),
    ] {
        let request = "<CanonicalRequest>x-amz-security-token:hidden</CanonicalRequest>";
        let document = format!("<Error><Code>{code}</Code><Message>the reason</Message>{request}</Error>");
        let response = (status, [("x-amz-bucket-region", "eu-north-1")], document);
        let target = serve(Router::new().fallback(move || std::future::ready(response.clone()))).await;

        let listed = target.list().await.expect_err("rejected");
        let read = target.location("one.snapshot").expect("a location").read(check).await.expect_err("rejected");
        for error in [listed.to_string(), read.to_string()] {
            assert!(error.contains(expected) && !error.contains("hidden"), "{error}");
        }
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
