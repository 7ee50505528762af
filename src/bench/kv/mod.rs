//! `hactl-bench put` and `get`: benchmarks the replicated store through the masters' gRPC key-value service.

pub(crate) mod session;

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use hactl::cli::client::admin;
use hactl::cli::client::credentials::KubeconfigFlags;
use rpc::pb;
use rpc::pb::bench_client::BenchClient;
use rpc::pb::bench_request::Ask;
use rpc::pb::bench_response::Answer;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use self::session::BenchGrpcStream;
use super::flags::{KeySpaceFlags, LoadTestFlags};
use super::load::{self, LoadGeneratorClient};
use super::report::{BenchReport, ServerLatency};
use super::results::{self, LoadTestResults, micros, ms};

/// Maximum number of keys that one pre-population call writes; `FILL_BYTES` limits their total size.
const FILL_KEYS: u64 = 500;
const FILL_BYTES: u64 = 512 << 10;
/// Number of concurrent calls that pre-populate the keys.
const FILL_CONCURRENCY: u64 = 4;
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
const SYNCS: u32 = 200;
/// Bytes written per fsync in the disk test: about the size of a log append under light load.
const SYNC_BYTES: u32 = 2048;
const ROUND_TRIPS: usize = 50;

/// Write small values through the whole write path
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Write from 64 clients for 30 seconds
  hactl-bench put --clients 64 --duration 30s")]
pub struct KvPutArgs {
    #[command(flatten)]
    load: LoadTestFlags,
    #[command(flatten)]
    keys: KeySpaceFlags,
    #[command(flatten)]
    calls: CallFlags,
    #[command(flatten)]
    access: KubeconfigFlags,
}

/// Read small values with linearizable reads
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Read from 64 clients for 30 seconds
  hactl-bench get --clients 64 --duration 30s")]
pub struct KvGetArgs {
    #[command(flatten)]
    load: LoadTestFlags,
    #[command(flatten)]
    keys: KeySpaceFlags,
    #[command(flatten)]
    calls: CallFlags,
    #[command(flatten)]
    access: KubeconfigFlags,
}

#[derive(Debug, clap::Args)]
struct CallFlags {
    /// Send all requests of a connection on one gRPC stream, instead of one call per request as etcd's API requires
    #[arg(long)]
    stream: bool,
    /// Use one gRPC call per request, which is the default
    #[arg(long, hide = true, conflicts_with = "stream")]
    unary: bool,
}

/// Returns a unique name for a benchmark run. It starts with the current time, which the masters use to expire the
/// run's objects.
pub fn run_name() -> String {
    let seconds = std::time::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs());
    format!("{seconds:010}-{:08x}", rand::random::<u32>())
}

/// Returns `bytes` random bytes, so that the value is incompressible.
pub fn random_value(bytes: u32) -> Vec<u8> {
    (0..bytes).map(|_| rand::random::<u8>()).collect()
}

/// The gRPC connections to the masters for one key-value benchmark run.
struct KvBenchConnections {
    run: String,
    endpoints: Vec<String>,
    channels: Vec<Channel>,
}

impl KvBenchConnections {
    async fn open(load: &LoadTestFlags, access: &KubeconfigFlags) -> Result<Self> {
        let mut endpoints = load.addresses();
        let masters = admin::masters_client(access).await?;
        let status = admin::fetch_status(access).await?;
        let info = || status.members.iter().filter_map(|member| member.member.as_ref());
        if endpoints.is_empty() {
            endpoints = info().map(|member| member.api_address.clone()).collect();
        }
        let leader = info().find(|member| member.id == status.leader).map(|member| &member.api_address);
        endpoints.sort_by_key(|endpoint| Some(endpoint) != leader);
        let mut channels = Vec::new();
        for number in 0..load.connections(endpoints.len()) {
            let address = &endpoints[number % endpoints.len()];
            channels.push(masters.connect_to(address).await.with_context(|| format!("cannot reach {address}"))?);
        }
        Ok(Self { run: run_name(), endpoints, channels })
    }

    fn client(&self, number: usize) -> BenchClient<Channel> {
        BenchClient::new(self.channels[number % self.channels.len()].clone())
    }

    async fn clients(
        &self,
        load: &LoadTestFlags,
        keys: &KeySpaceFlags,
        stream: bool,
        value: Option<&[u8]>,
    ) -> Result<Vec<KvLoadClient>> {
        let mut transports = Vec::new();
        for channel in &self.channels {
            transports.push(match stream {
                false => KvBenchTransport::Unary(BenchClient::new(channel.clone())),
                true => KvBenchTransport::Session(BenchGrpcStream::open(channel.clone()).await?),
            });
        }
        let one = |number: usize| KvLoadClient {
            transport: transports[number % transports.len()].clone(),
            run: self.run.clone(),
            value: value.map(<[u8]>::to_vec),
            keys: keys.keys,
        };
        Ok((0..load.clients as usize).map(one).collect())
    }

    /// Writes every key once, in batches.
    async fn fill(&self, keys: u64, value: &[u8], stop: &CancellationToken) -> Result<()> {
        let step = (FILL_BYTES / (value.len() as u64 + 1)).clamp(1, FILL_KEYS);
        let mut tasks = tokio::task::JoinSet::new();
        for filler in 0..FILL_CONCURRENCY {
            let mut client = self.client(filler as usize);
            let run = self.run.clone();
            let value = value.to_vec();
            let stop = stop.clone();
            tasks.spawn(async move {
                let mut first = filler * step;
                while first < keys && !stop.is_cancelled() {
                    let count = (keys - first).min(step) as u32;
                    let value = value.clone().into();
                    let request = pb::BenchFillRequest { run: run.clone(), first, count, value };
                    client.fill(with_timeout(request)).await.map_err(admin::rpc_error)?;
                    first += FILL_CONCURRENCY * step;
                }
                anyhow::Ok(())
            });
        }
        while let Some(filled) = tasks.join_next().await {
            filled?.context("cannot write the benchmark data")?;
        }
        Ok(())
    }

    async fn clear(&self) -> Result<()> {
        let mut client = self.client(0);
        loop {
            let request = pb::BenchClearRequest { run: self.run.clone() };
            let cleared = client.clear(with_timeout(request)).await.map_err(admin::rpc_error);
            if cleared.context("cannot remove the benchmark data; it expires in an hour")?.into_inner().deleted == 0 {
                return Ok(());
            }
        }
    }

    /// Measures the fsync latency of each master and the round-trip time to it.
    async fn disks(&self) -> Result<Vec<ServerLatency>> {
        let mut disks = Vec::new();
        for (number, endpoint) in self.endpoints.iter().enumerate().take(self.channels.len()) {
            let mut client = self.client(number);
            let mut trips = results::histogram();
            for _ in 0..ROUND_TRIPS {
                let sent = Instant::now();
                let nothing = pb::BenchDiskRequest { syncs: 0, bytes: 0 };
                client.disk(with_timeout(nothing)).await.map_err(admin::rpc_error)?;
                results::record(&mut trips, micros(sent.elapsed()));
            }
            let request = pb::BenchDiskRequest { syncs: SYNCS, bytes: SYNC_BYTES };
            let response = client.disk(with_timeout(request)).await.map_err(admin::rpc_error)?.into_inner();
            disks.push(disk_latency(endpoint, &response.microseconds, ms(trips.value_at_quantile(0.5))));
        }
        Ok(disks)
    }
}

/// Summarizes the fsync times (`micros`, in microseconds) of one endpoint.
pub fn disk_latency(endpoint: &str, micros: &[u64], round_trip_p50_ms: f64) -> ServerLatency {
    let mut syncs = results::histogram();
    micros.iter().for_each(|micros| results::record(&mut syncs, *micros));
    ServerLatency {
        endpoint: endpoint.to_owned(),
        fsync_p50_ms: ms(syncs.value_at_quantile(0.5)),
        fsync_p99_ms: ms(syncs.value_at_quantile(0.99)),
        round_trip_p50_ms,
    }
}

fn with_timeout<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(CALL_TIMEOUT);
    request
}

/// How a key-value benchmark client sends requests: on a shared stream, or as unary calls.
#[derive(Clone)]
enum KvBenchTransport {
    Session(BenchGrpcStream),
    Unary(BenchClient<Channel>),
}

/// A load-generating key-value client that writes if it has a value, and reads otherwise.
struct KvLoadClient {
    transport: KvBenchTransport,
    run: String,
    value: Option<Vec<u8>>,
    keys: u64,
}

impl KvLoadClient {
    async fn put(&mut self, put: pb::BenchPutRequest) -> Result<()> {
        match &mut self.transport {
            KvBenchTransport::Session(session) => session.request(Ask::Put(put)).await.map(drop),
            KvBenchTransport::Unary(client) => client.put(put).await.map(drop).map_err(admin::rpc_error),
        }
    }

    async fn get(&mut self, get: pb::BenchGetRequest) -> Result<bool> {
        match &mut self.transport {
            KvBenchTransport::Session(session) => {
                Ok(matches!(session.request(Ask::Get(get)).await?, Answer::Get(got) if got.found))
            }
            KvBenchTransport::Unary(client) => Ok(client.get(get).await.map_err(admin::rpc_error)?.into_inner().found),
        }
    }
}

impl LoadGeneratorClient for KvLoadClient {
    async fn send_request(&mut self, number: u64) -> Result<u64> {
        let run = self.run.clone();
        if let Some(value) = &self.value {
            let value = stamped(value, number).into();
            self.put(pb::BenchPutRequest { run, key: number % self.keys, value }).await?;
        } else {
            let key = scattered_key(number, self.keys);
            anyhow::ensure!(self.get(pb::BenchGetRequest { run, key }).await?, "key {key} was not found");
        }
        Ok(0)
    }
}

/// Returns `value` with the request number written over its first bytes, because writing an unchanged value would be a
/// no-op.
pub fn stamped(value: &[u8], number: u64) -> Vec<u8> {
    let mut value = value.to_vec();
    let stamp = number.to_le_bytes();
    let len = value.len().min(stamp.len());
    value[..len].copy_from_slice(&stamp[..len]);
    value
}

/// Maps a request number to a pseudo-random key index below `keys`.
pub fn scattered_key(number: u64, keys: u64) -> u64 {
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15) % keys
}

impl KvPutArgs {
    /// Runs the write benchmark and prints the report.
    pub async fn run(self) -> Result<()> {
        let store = KvBenchConnections::open(&self.load, &self.access).await?;
        let stop = load::interrupt_token()?;
        let value = random_value(self.load.value_size);
        let measured = async {
            if self.keys.fill {
                store.fill(self.keys.keys, &value, &stop).await?;
            }
            let clients = store.clients(&self.load, &self.keys, self.calls.stream, Some(&value)).await?;
            load::run(&self.load, clients, &stop).await
        };
        finish("put", measured.await, store, &self.load, &self.keys).await
    }
}

impl KvGetArgs {
    /// Runs the read benchmark and prints the report.
    pub async fn run(self) -> Result<()> {
        let store = KvBenchConnections::open(&self.load, &self.access).await?;
        let stop = load::interrupt_token()?;
        let measured = async {
            store.fill(self.keys.keys, &random_value(self.load.value_size), &stop).await?;
            let clients = store.clients(&self.load, &self.keys, self.calls.stream, None).await?;
            load::run(&self.load, clients, &stop).await
        };
        finish("get", measured.await, store, &self.load, &self.keys).await
    }
}

/// Measures direct writes to the store under `load`, as `hactl-bench put` does. They are the baseline for writes
/// through the API.
pub async fn measure_writes(
    load: &LoadTestFlags,
    keys: u64,
    access: &KubeconfigFlags,
    stop: &CancellationToken,
) -> Result<LoadTestResults> {
    let store = KvBenchConnections::open(load, access).await?;
    let keys = KeySpaceFlags { keys, fill: false, keep: false };
    let value = random_value(load.value_size);
    let measured = async {
        let clients = store.clients(load, &keys, false, Some(&value)).await?;
        load::run(load, clients, stop).await
    };
    let measured = measured.await;
    store.clear().await?;
    measured
}

/// Deletes the benchmark data, even if the measurement failed, and prints the report.
async fn finish(
    name: &'static str,
    measured: Result<LoadTestResults>,
    store: KvBenchConnections,
    load: &LoadTestFlags,
    keys: &KeySpaceFlags,
) -> Result<()> {
    let disks = store.disks().await;
    let cleared = if keys.keep { Ok(()) } else { store.clear().await };
    let mut report = BenchReport::new(name, measured?, store.endpoints);
    report.disks = disks?;
    report.extra.insert("keys".into(), keys.keys.into());
    report.print(load)?;
    cleared
}
