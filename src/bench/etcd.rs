//! `hactl-bench etcd-put` and `etcd-get`: runs the `put` and `get` workloads against etcd, to compare both stores on
//! the same disk.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use rpc::channel::{GrpcChannelConfig, PING_INTERVAL};
use rpc::etcd::kv_client::KvClient;
use rpc::etcd::maintenance_client::MaintenanceClient;
use rpc::etcd::{DeleteRangeRequest, PutRequest, RangeRequest, StatusRequest};
use rpc::pki::CertifiedKeyPem;
use rpc::tls::ReloadableCertificate;
use rpc::transport::TcpTransport;
use rustls::ClientConfig;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};

use super::flags::{KeySpaceFlags, LoadTestFlags};
use super::kv::{disk_latency, random_value, run_name, scattered_key, stamped};
use super::load::{self, LoadGeneratorClient};
use super::report::BenchReport;
use super::results::LoadTestResults;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const PING_TIMEOUT: Duration = Duration::from_secs(30);
const SYNCS: u32 = 200;
const SYNC_BYTES: u32 = 2048;
/// Number of concurrent requests that pre-populate the keys.
const FILL_CONCURRENCY: u32 = 64;

/// Run the `put` workload against etcd
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Write to an etcd on this machine
  hactl-bench etcd-put --endpoints 127.0.0.1:2379")]
pub struct EtcdPutArgs {
    #[command(flatten)]
    etcd: EtcdBenchFlags,
}

/// Run the `get` workload against etcd
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Read from an etcd on this machine
  hactl-bench etcd-get --endpoints 127.0.0.1:2379")]
pub struct EtcdGetArgs {
    #[command(flatten)]
    etcd: EtcdBenchFlags,
}

#[derive(Debug, clap::Args)]
struct EtcdBenchFlags {
    #[command(flatten)]
    load: LoadTestFlags,
    #[command(flatten)]
    keys: KeySpaceFlags,
    /// A directory on etcd's disk; its fsync latency is measured and reported with the results
    #[arg(long, value_name = "DIR")]
    disk: Option<PathBuf>,
    /// Connect with TLS, as `put` and `get` do, and verify etcd with the CA certificate in this PEM file
    #[arg(long, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// Authenticate with the client certificate in this PEM file
    #[arg(long, value_name = "FILE", requires_all = ["cacert", "key"])]
    cert: Option<PathBuf>,
    /// The PEM file with the private key of `--cert`
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
}

struct EtcdBenchConnections {
    run: String,
    endpoints: Vec<String>,
    channels: Vec<Channel>,
}

fn etcd_error(status: tonic::Status) -> anyhow::Error {
    anyhow::anyhow!("etcd: {}", status.message())
}

async fn read_pem(path: &Path) -> Result<String> {
    tokio::fs::read_to_string(path).await.with_context(|| format!("cannot read {}", path.display()))
}

async fn connect(address: &str, tls: Option<&Arc<ClientConfig>>) -> Result<Channel> {
    if let Some(tls) = tls {
        let (host, _) = address.rsplit_once(':').with_context(|| format!("--endpoints: {address} has no port"))?;
        let target = GrpcChannelConfig {
            transport: Arc::new(TcpTransport),
            tls: tls.clone().into(),
            address: address.to_owned(),
            name: host.trim_matches(['[', ']']).to_owned(),
            connect_timeout: CONNECT_TIMEOUT,
            ping_interval: PING_INTERVAL,
            keep_alive: PING_TIMEOUT,
            bulk: false,
            cancel: CancellationToken::new(),
        };
        return target.connect().await.context("cannot connect to etcd");
    }
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?
        .tcp_nodelay(true)
        .connect_timeout(CONNECT_TIMEOUT)
        .initial_stream_window_size(1 << 20)
        .initial_connection_window_size(4 << 20);
    rpc::channel::connect_plain(endpoint).await.with_context(|| format!("cannot connect to etcd at {address}"))
}

impl EtcdBenchConnections {
    async fn open(load: &LoadTestFlags, tls: Option<&Arc<ClientConfig>>) -> Result<Self> {
        let mut found = Vec::new();
        for address in load.addresses() {
            let mut client = MaintenanceClient::new(connect(&address, tls).await?);
            let status = client.status(StatusRequest {}).await.map_err(etcd_error)?.into_inner();
            let leads = status.header.is_some_and(|header| header.member_id == status.leader);
            found.push((!leads, address));
        }
        anyhow::ensure!(!found.is_empty(), "--endpoints must name etcd's members, host:port each");
        found.sort_by_key(|(follows, _)| *follows);
        let endpoints: Vec<String> = found.into_iter().map(|(_, address)| address).collect();
        let mut channels = Vec::new();
        for number in 0..load.connections(endpoints.len()) {
            channels.push(connect(&endpoints[number % endpoints.len()], tls).await?);
        }
        Ok(Self { run: run_name(), endpoints, channels })
    }

    fn client(&self, number: usize) -> KvClient<Channel> {
        KvClient::new(self.channels[number % self.channels.len()].clone())
    }

    fn clients(&self, keys: u64, value: Option<&[u8]>, count: u32) -> Vec<EtcdClient> {
        (0..count as usize)
            .map(|number| EtcdClient {
                client: self.client(number),
                run: self.run.clone(),
                value: value.map(<[u8]>::to_vec),
                keys,
            })
            .collect()
    }

    async fn fill(&self, keys: u64, value: &[u8], stop: &CancellationToken) -> Result<()> {
        let mut tasks = tokio::task::JoinSet::new();
        for (first, mut client) in self.clients(keys, Some(value), FILL_CONCURRENCY).into_iter().enumerate() {
            let stop = stop.clone();
            tasks.spawn(async move {
                let mut key = first as u64;
                while key < keys && !stop.is_cancelled() {
                    client.send_request(key).await?;
                    key += u64::from(FILL_CONCURRENCY);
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
        // Every key begins with the run and a dot; the byte after the dot ends the range.
        let key = format!("{}.", self.run).into();
        let range_end = format!("{}/", self.run).into();
        self.client(0).delete_range(DeleteRangeRequest { key, range_end }).await.map_err(etcd_error)?;
        Ok(())
    }
}

/// A load-generating etcd client that writes if it has a value, and reads otherwise.
struct EtcdClient {
    client: KvClient<Channel>,
    run: String,
    value: Option<Vec<u8>>,
    keys: u64,
}

impl LoadGeneratorClient for EtcdClient {
    async fn send_request(&mut self, number: u64) -> Result<u64> {
        let key = |number: u64| format!("{}.{number:07}", self.run).into();
        match &self.value {
            Some(value) => {
                let value = stamped(value, number);
                let request = PutRequest { key: key(number % self.keys), value: value.into(), lease: 0 };
                self.client.put(request).await.map_err(etcd_error)?;
            }
            None => {
                let request = RangeRequest { key: key(scattered_key(number, self.keys)), ..RangeRequest::default() };
                let response = self.client.range(request).await.map_err(etcd_error)?.into_inner();
                anyhow::ensure!(!response.kvs.is_empty(), "a key was not found");
            }
        }
        Ok(0)
    }
}

/// Measures direct writes to etcd under `load`, as the baseline for writes through an API server on top of it.
pub async fn measure_writes(load: &LoadTestFlags, keys: u64, stop: &CancellationToken) -> Result<LoadTestResults> {
    let store = EtcdBenchConnections::open(load, None).await?;
    let value = random_value(load.value_size);
    let measured = load::run(load, store.clients(keys, Some(&value), load.clients), stop).await;
    store.clear().await?;
    measured
}

impl EtcdPutArgs {
    /// Runs the etcd write benchmark and prints the report.
    pub async fn run(self) -> Result<()> {
        let Self { etcd } = self;
        let store = etcd.open().await?;
        let stop = load::interrupt_token()?;
        let value = random_value(etcd.load.value_size);
        let measured = async {
            if etcd.keys.fill {
                store.fill(etcd.keys.keys, &value, &stop).await?;
            }
            let clients = store.clients(etcd.keys.keys, Some(&value), etcd.load.clients);
            load::run(&etcd.load, clients, &stop).await
        };
        let measured = measured.await;
        etcd.finish("etcd-put", measured, store).await
    }
}

impl EtcdGetArgs {
    /// Runs the etcd read benchmark and prints the report.
    pub async fn run(self) -> Result<()> {
        let Self { etcd } = self;
        let store = etcd.open().await?;
        let stop = load::interrupt_token()?;
        let measured = async {
            store.fill(etcd.keys.keys, &random_value(etcd.load.value_size), &stop).await?;
            load::run(&etcd.load, store.clients(etcd.keys.keys, None, etcd.load.clients), &stop).await
        };
        let measured = measured.await;
        etcd.finish("etcd-get", measured, store).await
    }
}

impl EtcdBenchFlags {
    async fn open(&self) -> Result<EtcdBenchConnections> {
        let Some(cacert) = &self.cacert else { return EtcdBenchConnections::open(&self.load, None).await };
        let mut certificate = None;
        if let (Some(cert), Some(key)) = (&self.cert, &self.key) {
            let pem = CertifiedKeyPem { certificate_pem: read_pem(cert).await?, key_pem: read_pem(key).await? };
            certificate = Some(ReloadableCertificate::new(&pem, "--cert")?);
        }
        let tls = rpc::tls::api_client(&read_pem(cacert).await?, certificate.as_ref()).context("invalid --cacert")?;
        EtcdBenchConnections::open(&self.load, Some(&tls)).await
    }

    async fn finish(
        self,
        name: &'static str,
        measured: Result<LoadTestResults>,
        store: EtcdBenchConnections,
    ) -> Result<()> {
        let cleared = if self.keys.keep { Ok(()) } else { store.clear().await };
        let mut report = BenchReport::new(name, measured?, store.endpoints);
        report.extra.insert("keys".into(), self.keys.keys.into());
        if let Some(dir) = self.disk {
            let measured = base::task::blocking(move || {
                master::measure_fsync_latency(&dir, SYNCS, SYNC_BYTES)
                    .with_context(|| format!("cannot sync in {}", dir.display()))
            });
            report.disks.push(disk_latency("etcd's", &measured.await?, 0.0));
        }
        report.print(&self.load)?;
        cleared
    }
}
