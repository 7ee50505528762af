//! The key-value API that `hactl-bench` measures. Its values are ordinary objects in a separate group, which use the
//! same proposals, records, history and reads as all others, but bypass the Kubernetes API.
//!
//! **Invariant:** every call is limited in size, requires an administrator and touches no object outside that group.

use std::path::PathBuf;
use std::sync::Arc;

use base::task;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use control::controllers::core::bench_ttl::RESOURCE;
use futures::StreamExt;
use futures::stream::BoxStream;
use jiff::Timestamp;
use replica::Replica;
use rpc::pb;
use rpc::pb::bench_request::Ask;
use rpc::pb::bench_response::Answer;
use rpc::pb::bench_server::Bench;
use state::{Command, CommandOutcome, Key, PutObjectOp, Record, RecordHeader, StoreTransactionOp};
use tonic::{Request, Response, Status, Streaming};

use crate::server::request::require_admin;
use crate::storage::{fsync_latency, records};

const MAX_RUN_NAME_CHARS: usize = 40;
const MAX_KEYS: u64 = 4_000_000;
const MAX_VALUE_BYTES: usize = 1 << 20;
/// Maximum number of keys that one `Fill` or `Clear` call writes.
const MAX_KEYS_PER_CALL: usize = 1000;
/// Maximum number of concurrent requests in one benchmark session.
const MAX_CONCURRENT_REQUESTS: usize = 1000;
const MAX_SYNCS: u32 = 1000;
const MAX_SYNC_BYTES: u32 = 64 << 10;

const HEAD: &str = r#"{"metadata":{"name":""#;
const TAIL: &str = r#"},"spec":{"value":""#;

/// The gRPC service behind `hactl-bench`: a key-value store on Raft and an fsync latency test.
#[derive(Clone)]
pub struct BenchGrpcService {
    pub replica: Replica,
    pub data_dir: PathBuf,
}

/// Returns the storage key of one object of a benchmark run. The number is zero-padded, so that keys sort numerically.
///
/// # Errors
/// Fails if the run name is invalid or the number is too large.
fn key(run: &str, number: u64) -> Result<Key, Status> {
    if number >= MAX_KEYS {
        return Err(Status::invalid_argument(format!("key {number}: a run has at most {MAX_KEYS} keys")));
    }
    Ok(RESOURCE.key("", format!("{}{number:07}", prefix(run)?)))
}

fn prefix(run: &str) -> Result<String, Status> {
    let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    if run.is_empty() || run.len() > MAX_RUN_NAME_CHARS || !run.bytes().all(plain) {
        return Err(Status::invalid_argument(format!("a run is 1 to {MAX_RUN_NAME_CHARS} of a-z, 0-9 and -")));
    }
    Ok(format!("{run}."))
}

fn put(key: Key, value: &[u8], now_ms: i64) -> StoreTransactionOp {
    let mut body = String::with_capacity(key.name.len() + value.len() * 4 / 3 + 80);
    body.push_str(HEAD);
    body.push_str(&key.name);
    body.push_str(r#"","resourceVersion":"#);
    let split = u32::try_from(body.len()).unwrap_or(u32::MAX);
    body.push_str(TAIL);
    BASE64_STANDARD.encode_string(value, &mut body);
    body.push_str(r#""}}"#);
    let header = RecordHeader { creation_ms: now_ms, ..RecordHeader::default() };
    StoreTransactionOp::put(PutObjectOp { key, header, body: body.into(), split, ..PutObjectOp::default() })
}

fn value(record: &Record) -> Option<Vec<u8>> {
    let tail = record.body.get(record.split as usize..)?;
    let value = tail.strip_prefix(TAIL.as_bytes())?.strip_suffix(br#""}}"#)?;
    BASE64_STANDARD.decode(value).ok()
}

impl BenchGrpcService {
    async fn propose(&self, ops: Vec<StoreTransactionOp>) -> Result<CommandOutcome, Status> {
        let time_ms = Timestamp::now().as_millisecond();
        let outcome = records::propose(&self.replica, Command { ops, time_ms, ..Command::default() }).await?;
        match outcome.rejection {
            None => Ok(outcome),
            Some(refusal) => Err(Status::failed_precondition(format!("rejected: {refusal:?}"))),
        }
    }
}

fn check_value_size(bytes: usize) -> Result<(), Status> {
    if bytes > MAX_VALUE_BYTES {
        return Err(Status::invalid_argument(format!("{bytes} bytes: at most {MAX_VALUE_BYTES} in one call")));
    }
    Ok(())
}

impl BenchGrpcService {
    async fn put_one(&self, request: pb::BenchPutRequest) -> Result<pb::BenchPutResponse, Status> {
        check_value_size(request.value.len())?;
        let op = put(key(&request.run, request.key)?, &request.value, Timestamp::now().as_millisecond());
        Ok(pb::BenchPutResponse { revision: self.propose(vec![op]).await?.revision })
    }

    async fn get_one(&self, request: pb::BenchGetRequest) -> Result<pb::BenchGetResponse, Status> {
        let key = key(&request.run, request.key)?;
        let state = self.replica.read().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let Some(record) = state.get(&key) else { return Ok(pb::BenchGetResponse::default()) };
        let value = value(record).ok_or_else(|| Status::data_loss(format!("{key} holds no value")))?;
        Ok(pb::BenchGetResponse { found: true, value: value.into(), revision: record.revision })
    }

    async fn handle_request(&self, request: pb::BenchRequest) -> pb::BenchResponse {
        let response = match request.ask {
            Some(Ask::Put(put)) => self.put_one(put).await.map(Answer::Put),
            Some(Ask::Get(get)) => self.get_one(get).await.map(Answer::Get),
            None => Err(Status::invalid_argument("neither a put nor a get")),
        };
        let failed = |status: Status| pb::BenchFailure { code: status.code().into(), message: status.message().into() };
        let response = response.unwrap_or_else(|status| Answer::Failed(failed(status)));
        pb::BenchResponse { id: request.id, answer: Some(response) }
    }
}

#[tonic::async_trait]
impl Bench for BenchGrpcService {
    async fn put(&self, request: Request<pb::BenchPutRequest>) -> Result<Response<pb::BenchPutResponse>, Status> {
        require_admin(&request)?;
        self.put_one(request.into_inner()).await.map(Response::new)
    }

    async fn get(&self, request: Request<pb::BenchGetRequest>) -> Result<Response<pb::BenchGetResponse>, Status> {
        require_admin(&request)?;
        self.get_one(request.into_inner()).await.map(Response::new)
    }

    type SessionStream = BoxStream<'static, Result<pb::BenchResponse, Status>>;

    async fn session(
        &self,
        request: Request<Streaming<pb::BenchRequest>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        require_admin(&request)?;
        let service = Arc::new(self.clone());
        let responses = request.into_inner().map(move |request| {
            let service = service.clone();
            async move { Ok(service.handle_request(request?).await) }
        });
        // One task handles all requests, so responses that are ready together are sent together.
        Ok(Response::new(responses.buffer_unordered(MAX_CONCURRENT_REQUESTS).boxed()))
    }

    async fn fill(&self, request: Request<pb::BenchFillRequest>) -> Result<Response<pb::BenchFillResponse>, Status> {
        require_admin(&request)?;
        let request = request.into_inner();
        let count = request.count as usize;
        if count == 0 || count > MAX_KEYS_PER_CALL {
            return Err(Status::invalid_argument(format!("{count} keys: 1 to {MAX_KEYS_PER_CALL} in one call")));
        }
        check_value_size(request.value.len().saturating_mul(count))?;
        let now = Timestamp::now().as_millisecond();
        let numbers = request.first..request.first.saturating_add(u64::from(request.count));
        let ops = numbers.map(|number| Ok(put(key(&request.run, number)?, &request.value, now)));
        let outcome = self.propose(ops.collect::<Result<_, Status>>()?).await?;
        Ok(Response::new(pb::BenchFillResponse { revision: outcome.revision }))
    }

    async fn clear(&self, request: Request<pb::BenchClearRequest>) -> Result<Response<pb::BenchClearResponse>, Status> {
        require_admin(&request)?;
        let prefix = prefix(&request.get_ref().run)?;
        let state = self.replica.read().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let ops: Vec<StoreTransactionOp> = state
            .list(RESOURCE, None)
            .skip_while(|(key, _)| key.name < prefix)
            .take_while(|(key, _)| key.name.starts_with(&prefix))
            .map(|(key, _)| StoreTransactionOp::delete(key.clone()))
            .take(MAX_KEYS_PER_CALL)
            .collect();
        let deleted = u32::try_from(ops.len()).unwrap_or(u32::MAX);
        if deleted > 0 {
            self.propose(ops).await?;
        }
        Ok(Response::new(pb::BenchClearResponse { deleted }))
    }

    async fn disk(&self, request: Request<pb::BenchDiskRequest>) -> Result<Response<pb::BenchDiskResponse>, Status> {
        require_admin(&request)?;
        let pb::BenchDiskRequest { syncs, bytes } = request.into_inner();
        if syncs > MAX_SYNCS || bytes > MAX_SYNC_BYTES {
            return Err(Status::invalid_argument(format!("at most {MAX_SYNCS} syncs of {MAX_SYNC_BYTES} bytes")));
        }
        let dir = self.data_dir.clone();
        let measured = task::blocking(move || fsync_latency::measure_fsync_latency(&dir, syncs, bytes));
        let measured = task::catch_panic("request", "disk benchmark", measured).await;
        let microseconds = measured
            .map_err(|error| Status::internal(error.to_string()))?
            .map_err(|error| Status::internal(format!("cannot sync in the data dir: {error}")))?;
        Ok(Response::new(pb::BenchDiskResponse { microseconds }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_round_trips_through_its_record() {
        let Some(state::op::OpKind::Put(put)) = put(key("r-1", 7).expect("in bounds"), b"\x00\xffv", 5).kind else {
            panic!("a put")
        };
        let record = Record {
            header: put.header,
            body: put.body,
            split: put.split,
            managed_fields: put.managed_fields,
            created: 3,
            revision: 3,
        };
        assert_eq!(value(&record).as_deref(), Some(&b"\x00\xffv"[..]));
        let json: serde_json::Value = serde_json::from_slice(&record.json()).expect("JSON");
        assert_eq!(json["metadata"]["resourceVersion"], "3");
        assert_eq!(json["metadata"]["name"], "r-1.0000007");
    }

    #[test]
    fn invalid_run_names_and_key_numbers_are_rejected() {
        for (run, number) in [("", 0), ("A", 0), ("a/b", 0), (&*"a".repeat(41), 0), ("a", MAX_KEYS)] {
            assert!(key(run, number).is_err(), "{run} {number}");
        }
        assert!(key("a", 9).expect("fine").name < key("a", 10).expect("fine").name);
    }
}
