//! Collects one machine's files for `hactl support-bundle`.
//!
//! **Invariant:** only the sources that this file names are read, and all their text passes the [`SecretRedactor`].
//! Keys, kubeconfigs, stored objects, the kubelet's checkpoint and the environments of processes are not among them.

mod redact;

use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::command::{Command, Output};
use base::task;
use futures::future::{BoxFuture, FutureExt, join_all};
use futures::stream::{self, StreamExt};
use kubelet::runtime::docker::DockerRuntime;
use rpc::machine::{CHUNK_BYTES, FileStream, MachineError};
use rpc::pb;

use crate::installation::Installation;
use crate::preflight::doctor;
use crate::settings::{ResolvedSettings, SettingFlags};
use crate::systemd;
pub use redact::SecretRedactor;

/// Maximum size of one source, in bytes. The end of a longer one is kept.
const MAX_FILE_BYTES: usize = 4 << 20;
/// Timeout for one source. All are read at the same time.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(40);
const DEFAULT_LOG_AGE_SECONDS: u64 = 24 * 3600;
const MAX_JOURNAL_LINES: &str = "--lines=30000";
/// The log of a process that `hactl local` has started, in its data directory.
const LOCAL_LOG: &str = "hactl.log";
const TRUNCATED: &str = "[the beginning is left out]\n";

/// The name of a file of the bundle, and the future that produces its text.
type DiagnosticSource = (&'static str, BoxFuture<'static, io::Result<String>>);

/// Returns the files of the machine with this data directory. A source that fails yields a file with the error.
///
/// `running` holds the settings of the calling process if that is the machine's `hactl run`; only then are there
/// metrics. `commit` is the git commit of the calling process.
pub fn collect(
    data_dir: PathBuf,
    running: Option<ResolvedSettings>,
    commit: String,
    request: pb::CollectDiagnosticsRequest,
) -> FileStream {
    let files = async move {
        let log_age = if request.since_seconds == 0 { DEFAULT_LOG_AGE_SECONDS } else { request.since_seconds };
        let sources = blocking(move || sources(&data_dir, running, &commit, log_age)).await?;
        let files = join_all(sources.into_iter().map(read_source)).await;
        blocking(move || redact_all(files)).await?
    };
    let chunks = |files: io::Result<Vec<pb::FileChunk>>| match files {
        Ok(files) => stream::iter(Vec::from_iter(files.into_iter().map(Ok))),
        Err(error) => stream::iter(vec![Err(MachineError::failed(format!("cannot collect diagnostics: {error}")))]),
    };
    stream::once(files.boxed()).flat_map(chunks).boxed()
}

/// Runs blocking work. A panic becomes an error, so that the other sources are still collected.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    task::catch_panic("machine_agent", "diagnostics", task::blocking(work)).await.map_err(io::Error::other)
}

async fn read_source((name, text): DiagnosticSource) -> (&'static str, String) {
    let text = tokio::time::timeout(SOURCE_TIMEOUT, text).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    (name, text.unwrap_or_else(|error| format!("could not be collected: {error}\n")))
}

/// Redacts the files and splits them into chunks. Blocks.
fn redact_all(files: Vec<(&'static str, String)>) -> io::Result<Vec<pb::FileChunk>> {
    let redactor = SecretRedactor::for_this_machine().map_err(io::Error::other)?;
    let mut chunks = Vec::new();
    for (name, text) in files {
        let text = redactor.text(&tail(text.as_bytes()));
        let chunk = |data: &[u8]| pb::FileChunk { name: name.to_owned(), data: data.to_vec().into() };
        chunks.extend(text.as_bytes().chunks(CHUNK_BYTES).map(chunk));
    }
    Ok(chunks)
}

/// Returns the sources that apply to this machine. Blocks.
fn sources(data_dir: &Path, running: Option<ResolvedSettings>, commit: &str, log_age: u64) -> Vec<DiagnosticSource> {
    let ready = |text: String| std::future::ready(Ok(text)).boxed();
    // The findings of doctor explain why there is no installation.
    let installation = Installation::load(data_dir).ok();
    let mut sources: Vec<DiagnosticSource> = Vec::new();
    sources.push(("version.txt", ready(version(commit, running.is_some(), installation.as_ref()))));
    if running.is_some() {
        sources.push(("metrics.txt", blocking(master::render_process_metrics).boxed()));
    }
    let options = doctor::DoctorOptions { data_dir: data_dir.to_owned(), ..Default::default() };
    let findings = doctor::check_machine(options, running.clone());
    sources.push(("doctor.txt", findings.map(|report| Ok(report.render(&|_, word| word))).boxed()));
    let recorded = installation.as_ref().map(|installation| installation.settings.clone()).unwrap_or_default();
    let settings = running.map_or_else(|| SettingFlags::default().resolve_in(data_dir, &recorded), Ok);
    let described = settings.as_ref().map_or_else(|error| base::error::chain(error) + "\n", ResolvedSettings::describe);
    sources.push(("settings.txt", ready(described)));

    let log = data_dir.join(LOCAL_LOG);
    if log.exists() {
        sources.push((LOCAL_LOG, blocking(move || read_tail(&log)).map(|read| read?).boxed()));
    } else if systemd::is_systemd_running() {
        // `systemctl show` would include the unit's environment, and `status` the commands of its child processes.
        let properties = "--property=Id,LoadState,ActiveState,SubState,UnitFileState,Result,NRestarts,ExecMainStatus,\
                          ActiveEnterTimestamp,MemoryCurrent,TasksCurrent";
        sources.push(("unit.txt", output("systemctl", &["show", properties, "hactl.service", "docker.service"])));
        // With `--since`, journalctl would count the lines from that time on and leave out the newest.
        let units = ["--unit=hactl.service", "--unit=hactl-upgrade.service"];
        let arguments = ["--no-pager", "--utc", "--output=short-iso-precise", MAX_JOURNAL_LINES];
        let journal = output("journalctl", &[&units[..], &arguments[..]].concat());
        let start = jiff::Timestamp::now().checked_sub(Duration::from_secs(log_age)).unwrap_or_default();
        let recent = async move {
            let journal = journal.await?;
            blocking(move || entries_since(&journal, start)).await
        };
        sources.push(("journal.log", recent.boxed()));
    } else {
        let note = "systemd does not run here: take the log from the program that starts hactl (`docker logs`)\n";
        sources.push(("journal.log", ready(note.to_owned())));
    }
    sources.push(("addresses.txt", output("ip", &["address", "show"])));
    sources.push(("routes.txt", output("ip", &["route", "show", "table", "all"])));
    if let Some(installation) = &installation
        && let Some(node) = &installation.node
    {
        let bridge = kubelet::bridge_interface(&installation.cluster_id, &node.uid);
        let table = proxy::table_name(&bridge);
        sources.push(("nftables.txt", output("nft", &["list", "table", "ip", table.as_str()])));
        // The settings of a node do not show IPv6 that was added later, but its bridge does.
        let interfaces = kubelet::interfaces::InterfaceAddresses::read();
        let is_gateway =
            |address: std::net::IpAddr| address.is_ipv6() && !crate::settings::units::is_special_ipv6(address);
        if interfaces.is_ok_and(|all| all.0.iter().any(|(name, own)| *name == bridge && is_gateway(own.addr()))) {
            sources.push(("nftables-ipv6.txt", output("nft", &["list", "table", "ip6", table.as_str()])));
        }
        sources.extend(settings.ok().map(|settings| ("docker.txt", docker(settings.docker_host.clone()).boxed())));
    }
    sources
}

/// Removes the entries before `start` from the output of journalctl. Its own messages stay.
fn entries_since(journal: &str, start: jiff::Timestamp) -> String {
    let start = start.strftime("%Y-%m-%dT%H:%M:%S").to_string();
    let mut is_recent = false;
    let keep = |line: &&str| {
        let starts_entry = line.starts_with(|letter: char| letter.is_ascii_digit());
        if starts_entry {
            is_recent = *line >= start.as_str();
        }
        // The further lines of an entry are indented.
        is_recent || !(starts_entry || line.starts_with([' ', '-']))
    };
    journal.split_inclusive('\n').filter(keep).collect()
}

/// Blocks.
fn version(commit: &str, is_running: bool, installation: Option<&Installation>) -> String {
    let source = if is_running { "the running process" } else { "the command that wrote the bundle" };
    let kernel = std::fs::read_to_string("/proc/version").unwrap_or_else(|error| error.to_string());
    let system = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    let system = system.lines().find_map(|line| line.strip_prefix("PRETTY_NAME=")).unwrap_or("unknown");
    let mut text = format!(
        "hactl: {} (commit {commit}), {source}\narchitecture: {}\nsystem: {}\nkernel: {}\ntime: {}\n",
        env!("CARGO_PKG_VERSION"),
        std::env::consts::ARCH,
        system.trim_matches('"'),
        kernel.trim(),
        jiff::Timestamp::now(),
    );
    if let Some(Installation { cluster_id, epoch, name, .. }) = installation {
        text.push_str(&format!("name: {name}\ncluster: {cluster_id}\nepoch: {epoch}\n"));
    }
    text
}

async fn docker(host: String) -> io::Result<String> {
    let engine = DockerRuntime::new(&host, "", "");
    let report = engine.preflight().await.map_err(|error| io::Error::other(error.to_string()))?;
    Ok(format!("{report:#?}\n"))
}

/// Runs a program and returns the ends of its standard output and its standard error.
fn output(program: &'static str, arguments: &[&str]) -> BoxFuture<'static, io::Result<String>> {
    let command = Command::new(program, SOURCE_TIMEOUT).args(arguments);
    Box::pin(async move {
        let Output { status, stdout, stderr } = command.output().await.map_err(io::Error::other)?;
        let stdout = tail(stdout.as_bytes());
        let stderr = tail(stderr.as_bytes());
        let failure = if status.success() { String::new() } else { format!("{program} failed: {status}\n") };
        Ok(format!("{stdout}{stderr}{failure}"))
    })
}

/// Reads the end of a file. Blocks.
fn read_tail(path: &Path) -> io::Result<String> {
    let mut file = std::fs::File::open(path)?;
    let mut bytes = Vec::new();
    let limit = MAX_FILE_BYTES as u64 + 1;
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(limit)))?;
    file.take(limit).read_to_end(&mut bytes)?;
    Ok(tail(&bytes))
}

/// Returns the last whole lines that fit the limit. A secret in a cut line would not be recognized.
fn tail(bytes: &[u8]) -> String {
    if bytes.len() <= MAX_FILE_BYTES {
        return String::from_utf8_lossy(bytes).into_owned();
    }
    let end = String::from_utf8_lossy(&bytes[bytes.len() - (MAX_FILE_BYTES - TRUNCATED.len())..]);
    format!("{TRUNCATED}{}", end.split_once('\n').map_or("", |(_, lines)| lines))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_long_source_keeps_its_last_whole_lines() {
        let text = format!("{}\nlast\n", "x".repeat(MAX_FILE_BYTES));
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), &text).expect("written");
        let expected = format!("{TRUNCATED}last\n");
        assert_eq!(read_tail(file.path()).expect("read"), expected);
        assert_eq!(output("cat", &[file.path().to_str().expect("UTF-8")]).await.expect("read"), expected);
    }

    #[test]
    fn old_journal_entries_are_left_out_with_all_their_lines() {
        let old = "2030-01-01T09:59:59.9+0000 m1 hactl[1]: old\n    more\n-- Boot 1 --\n";
        let recent = "2030-01-01T10:00:00.1+0000 m1 hactl[1]: recent\n    more\n";
        let start = "2030-01-01T10:00:00Z".parse().expect("a time");
        let error = "journalctl failed\n";
        assert_eq!(entries_since(&format!("{old}{recent}"), start), recent);
        assert_eq!(entries_since(&format!("{old}{error}"), start), error);
    }

    #[tokio::test(start_paused = true)]
    async fn a_source_that_hangs_yields_a_file_with_the_error() {
        let (_, text) = read_source(("slow.txt", std::future::pending().boxed())).await;
        assert!(text.starts_with("could not be collected: "), "{text}");
    }
}
