//! Tests the selection and verification of binaries against a folder and a loopback HTTP server, and the messages.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::Path;

use rpc::machine::local_architecture;
use rpc::pb;
use rpc::pb::upgrade_machine::State;
use rpc::pb::upgrade_status::Phase;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

use super::download::Download;
use super::signature::AllowedSigners;
use super::source::{BinarySelection, BinarySource, parse_checksum};
use super::{binary, is_running, report};

/// Returns the name and the ELF machine type of an architecture whose binaries this machine does not try to run.
fn foreign_architecture() -> (&'static str, u8) {
    if local_architecture() == "amd64" { ("arm64", 183) } else { ("amd64", 62) }
}

/// Returns an ELF file of 200 bytes with one segment, which ends where the file does.
fn elf(machine: u8) -> Vec<u8> {
    let mut file = vec![0; 200];
    file[..6].copy_from_slice(b"\x7fELF\x02\x01");
    for (offset, value) in [(16, 2), (18, machine), (32, 64), (54, 56), (56, 1), (64 + 32, 200)] {
        file[offset] = value;
    }
    file
}

fn sha256(content: &[u8]) -> String {
    ring::digest::digest(&ring::digest::SHA256, content).as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

fn ok_response(body: &[u8]) -> Vec<u8> {
    [format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", body.len()).as_bytes(), body]
        .concat()
}

/// Serves raw responses by path, and 404 for any other. Returns the server's URL, with a password.
async fn serve(responses: BTreeMap<String, Vec<u8>>) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let url = format!("http://user:secret@{}", listener.local_addr().expect("an address"));
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let mut stream = BufReader::new(stream);
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await.is_ok_and(|length| length > 0) {}
            let missing = b"HTTP/1.1 404 Not Found\r\nConnection: close\r\nContent-Length: 0\r\n\r\n".to_vec();
            let response = head.split([' ', '?']).nth(1).and_then(|path| responses.get(path)).unwrap_or(&missing);
            // The client may close the connection without reading the body.
            let _ = stream.write_all(response).await;
        }
    });
    url
}

/// Resolves `--to` and `--sha256` for a cluster of the foreign architecture. Returns the checksums, or the error.
async fn resolve(to: &[String], checksums: &[String]) -> String {
    resolve_signed(to, checksums, None).await
}

/// Like [`resolve`], with a value for `--allowed-signers`.
async fn resolve_signed(to: &[String], checksums: &[String], allowed_signers: Option<&Path>) -> String {
    let sources: Vec<_> = to.iter().map(|text| BinarySource::parse(text).expect("a source")).collect();
    let selection = BinarySelection { checksums, allowed_signers, architectures: [foreign_architecture().0].into() };
    match selection.resolve(&sources).await {
        Ok(binaries) => binaries.iter().map(|binary| format!("verified {}", binary.build.sha256)).collect(),
        Err(error) => format!("{error:#}"),
    }
}

#[tokio::test]
async fn only_a_complete_executable_with_the_right_checksum_is_accepted() {
    let (architecture, machine) = foreign_architecture();
    let good = elf(machine);
    let release_name = format!("hactl-linux-{architecture}");
    let list = format!("{}  {release_name}\n{} *./other\n", sha256(&good), sha256(b"other")).into_bytes();
    let files = [
        (format!("release/{release_name}"), good.clone()),
        ("release/SHA256SUMS".to_owned(), list.clone()),
        ("release/other".to_owned(), good.clone()),
        ("release/renamed".to_owned(), good.clone()),
        (format!("damaged/{release_name}"), good[..150].to_vec()),
        ("damaged/SHA256SUMS".to_owned(), list.clone()),
        ("incomplete/SHA256SUMS".to_owned(), list),
        ("garbled/hactl".to_owned(), good.clone()),
        ("garbled/SHA256SUMS".to_owned(), b"<html>".to_vec()),
        ("bare/hactl".to_owned(), good.clone()),
        ("bare/short".to_owned(), good[..150].to_vec()),
        ("bare/header".to_owned(), good[..30].to_vec()),
        ("bare/empty".to_owned(), Vec::new()),
        ("bare/riscv".to_owned(), elf(243)),
        ("bare/text".to_owned(), b"Not Found".to_vec()),
        ("bare/hactl.deb".to_owned(), b"!<arch>\ndebian-binary   ".to_vec()),
    ];
    let dir = tempfile::tempdir().expect("a directory");
    for (name, content) in &files {
        let path = dir.path().join(name);
        std::fs::create_dir_all(path.parent().expect("a parent")).expect("a folder");
        std::fs::write(path, content).expect("a file");
    }
    let mut responses: BTreeMap<_, _> =
        files.iter().map(|(name, body)| (format!("/{name}"), ok_response(body))).collect();
    let whole = ok_response(&good);
    responses.extend([
        ("/cut".to_owned(), whole[..whole.len() - 50].to_vec()),
        ("/huge".to_owned(), b"HTTP/1.1 200 OK\r\nContent-Length: 99999999999\r\n\r\n".to_vec()),
        ("/broken".to_owned(), b"HTTP/1.1 503 Unavailable\r\nContent-Length: 0\r\n\r\n".to_vec()),
        ("/moved".to_owned(), b"HTTP/1.1 302 Found\r\nConnection: close\r\nLocation: /bare/hactl\r\n\r\n".to_vec()),
    ]);
    let url = serve(responses).await;
    let folder = dir.path().display().to_string();
    let right = [sha256(&good)];
    let wrong = [sha256(b"")];
    let verified = format!("verified {}", sha256(&good));
    let none: &[String] = &[];

    // Each case has a location, the value of `--sha256`, and the results as a path and as a URL. "" is not tried.
    let cases: &[(&str, &[String], &str, &str)] = &[
        ("release", none, &verified, &verified),
        ("release/", none, &verified, &verified),
        (&format!("release/{release_name}"), none, &verified, &verified),
        ("release", &wrong, "but --sha256 says", "but --sha256 says"),
        ("release/other", none, "has the wrong checksum", "has the wrong checksum"),
        ("release/renamed", none, &verified, "SHA256SUMS does not list it; give --sha256"),
        ("damaged", none, "wrong checksum: its 150 bytes", "wrong checksum: its 150 bytes"),
        ("incomplete", none, "does not exist; check --to", "does not exist; check --to"),
        ("nothing", none, "nothing does not exist", "nothing does not exist"),
        ("garbled/hactl", none, "holds no checksums", "holds no checksums"),
        ("bare/hactl", none, &verified, "SHA256SUMS does not exist; give --sha256"),
        ("bare/hactl", &right, &verified, &verified),
        ("bare/hactl?signature=secret", &wrong, "", "has the wrong checksum"),
        ("bare/short", none, "is truncated: it has 150 of at least 200 bytes", ""),
        ("bare/header", none, "is truncated", ""),
        ("bare/empty", none, "is empty", ""),
        ("bare/riscv", none, "unsupported architecture", ""),
        ("bare/text", none, "is not a 64-bit Linux executable", ""),
        ("bare/hactl.deb", none, "is a Debian package", ""),
        ("cut", &right, "", "is truncated after"),
        ("huge", &right, "", "is larger than the limit"),
        ("broken", &right, "", "the server responded with 503"),
        ("moved", &right, "", &verified),
    ];
    let run = async |to: String, checksums: &[String], expected: &str| {
        let result = resolve(std::slice::from_ref(&to), checksums).await;
        assert!(result.contains(expected) && !result.contains("secret"), "{to}: {result}");
    };
    for (location, checksums, as_path, as_url) in cases {
        for (base, expected) in [(&folder, as_path), (&url, as_url)] {
            if !expected.is_empty() {
                run(format!("{base}/{location}"), checksums, expected).await;
            }
        }
    }
    let twice = resolve(&[format!("file://{folder}/release"), format!("{folder}/bare/hactl")], none).await;
    assert!(twice.contains("--to names two binaries"), "{twice}");
    assert!(resolve(&["/dev/zero".to_owned()], none).await.contains("is not a regular file"));
}

#[tokio::test]
async fn a_known_key_admits_only_binaries_that_it_has_signed() {
    const RELEASES: &str = r#"
        for key in trusted other; do ssh-keygen -q -t ed25519 -N '' -f $key; done
        echo "hactl $(cat trusted.pub)" >signers
        for name in signed unsigned foreign altered replaced unlisted misused bare; do
            mkdir $name
            cp binary $name/$0
            (cd $name; sha256sum $0 >SHA256SUMS)
            HACTL_SIGNING_KEY=trusted sh sign $name
        done
        HACTL_SIGNING_KEY= sh sign unsigned
        HACTL_SIGNING_KEY=other sh sign foreign
        (cd altered; echo >>$0; sha256sum $0 >SHA256SUMS)
        echo >>replaced/$0
        echo >>unlisted/$0; mv unlisted/$0 unlisted/hactl
        ssh-keygen -Y sign -n git -f trusted <misused/SHA256SUMS >misused/SHA256SUMS.sig
        rm bare/SHA256SUMS*"#;

    let _guard = crate::cli::tests::FORK_LOCK.lock().await;
    let (architecture, machine) = foreign_architecture();
    let release_name = format!("hactl-linux-{architecture}");
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::write(dir.path().join("binary"), elf(machine)).expect("a file");
    std::fs::write(dir.path().join("sign"), include_str!("../../../../deploy/release/sign")).expect("a file");
    let made = std::process::Command::new("sh").args(["-ec", RELEASES, &release_name]).current_dir(&dir).output();
    assert!(made.as_ref().is_ok_and(|output| output.status.success()), "{made:?}");

    let verified = format!("verified {}", sha256(&elf(machine)));
    let cases = [
        ("signed", verified.as_str()),
        ("unsigned", "SHA256SUMS.sig does not exist"),
        ("foreign", "signed by no key"),
        ("altered", "it was altered"),
        ("replaced", "has the wrong checksum"),
        ("misused", "signed by no key"),
        ("bare", "SHA256SUMS does not exist"),
    ];
    let mut responses = BTreeMap::new();
    for (release, _) in cases {
        for file in std::fs::read_dir(dir.path().join(release)).expect("a folder").flatten() {
            let body = std::fs::read(file.path()).expect("a file");
            responses.insert(format!("/{release}/{}", file.file_name().display()), ok_response(&body));
        }
    }
    let url = serve(responses).await;
    let folder = dir.path().display().to_string();
    let signers = dir.path().join("signers");

    for (release, expected) in cases {
        for base in [&folder, &url] {
            let result = resolve_signed(&[format!("{base}/{release}/")], &[], Some(&signers)).await;
            assert!(result.contains(expected) && !result.contains("secret"), "{base}/{release}: {result}");
        }
    }
    let unlisted = resolve_signed(&[format!("{folder}/unlisted/hactl")], &[], Some(&signers)).await;
    assert!(unlisted.contains("has the wrong checksum"), "{unlisted}");
    let own_build = resolve_signed(&[format!("{folder}/bare")], &[sha256(&elf(machine))], Some(&signers)).await;
    assert_eq!(own_build, verified);
}

#[tokio::test]
async fn only_a_missing_default_file_means_that_no_key_is_known() {
    let dir = tempfile::tempdir().expect("a directory");
    let [present, missing, broken] = ["present", "missing", "broken"].map(|name| dir.path().join(name));
    std::fs::write(&present, "").expect("a file");
    std::os::unix::fs::symlink(&missing, &broken).expect("a link");

    for (given, default, expected) in [
        (None, &missing, Some(None)),
        (None, &present, Some(Some(present.clone()))),
        (None, &broken, None),
        (Some(missing.as_path()), &present, None),
    ] {
        let found = AllowedSigners::find(given, default).await.ok();
        assert_eq!(found.map(|signers| signers.map(|signers| signers.path)), expected, "{given:?} {default:?}");
    }
}

#[tokio::test]
async fn an_executable_that_is_not_hactl_is_rejected_even_without_its_execute_permission() {
    let _guard = crate::cli::tests::FORK_LOCK.lock().await;
    let dir = tempfile::tempdir().expect("a directory");
    let copy = dir.path().join("hactl");
    std::fs::write(&copy, std::fs::read("/bin/true").expect("a program")).expect("a copy");
    for path in [Path::new("/bin/true"), &copy] {
        let result = resolve(&[path.display().to_string()], &[]).await;
        assert!(result.contains("is not hactl"), "{result}");
    }
}

#[tokio::test]
async fn a_build_that_states_no_state_version_is_rejected() {
    let _guard = crate::cli::tests::FORK_LOCK.lock().await;
    let mut file = binary::temporary_executable().expect("a file");
    let version = r#"{"version":"0.1.0","commit":"unknown","kubernetes":"v1.36"}"#;
    writeln!(file, "#!/bin/sh\necho '{version}'").expect("a script");
    let error = binary::local_version(&file.into_temp_path(), "old", local_architecture()).await.expect_err("too old");
    assert!(error.to_string().starts_with("old is not hactl, or is too old"), "{error}");
}

#[tokio::test]
async fn a_download_ends_at_a_full_disk_and_at_the_size_limit() {
    let without_length = [&b"HTTP/1.1 200 OK\r\n\r\n"[..], &[0; 2000]].concat();
    let url = format!("{}/file", serve([("/file".to_owned(), without_length)].into()).await).parse().expect("a URL");
    for (output, max_bytes, expected) in [("/dev/full", 2000, "or set TMPDIR"), ("/dev/null", 1999, "the limit")] {
        let mut output = tokio::fs::OpenOptions::new().write(true).open(output).await.expect("a device");
        let download = Download::open(&url).await.expect("a response").expect("a file");
        let error = download.write_to(&mut output, max_bytes, &mut |_| ()).await.expect_err(expected).to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn malformed_flags_are_rejected() {
    for text in ["", "ftp://example.com/hactl", "https://", "file://host/hactl"] {
        assert!(BinarySource::parse(text).is_err(), "{text}");
    }
    assert_eq!(parse_checksum(&format!("sha256:{}", "AB".repeat(32))).expect("a checksum"), "ab".repeat(32));
    assert!(parse_checksum("abc").is_err() && parse_checksum(&"g".repeat(64)).is_err());
}

fn machine(name: &str, state: State, detail: &str) -> pb::UpgradeMachine {
    pb::UpgradeMachine {
        name: name.into(),
        master: name.starts_with('m'),
        node: true,
        architecture: "amd64".into(),
        from_version: "0.1.0".into(),
        state: state.into(),
        detail: detail.into(),
    }
}

#[test]
fn the_plan_says_what_happens_to_each_machine() {
    let machines = vec![
        machine("n1", State::Skipped, "it has opted out"),
        machine("m1", State::UpToDate, ""),
        machine("m2", State::Pending, ""),
    ];
    let sha256 = "ab".repeat(32);
    let architecture = "amd64".into();
    let version = "0.2.0".into();
    let binaries = [pb::UpgradeBinary { sha256, architecture, version, ..Default::default() }];
    let expected = "\
MACHINE   ROLES         ARCH    FROM    ACTION
n1        node          amd64   0.1.0   skip: it has opted out
m1        master,node   amd64   0.1.0   none: it runs this binary
m2        master,node   amd64   0.1.0   upgrade to 0.2.0 (sha256:abababababab)
";
    assert_eq!(report::plan_table(&pb::UpgradePlan { machines, ..Default::default() }, &binaries), expected);
}

#[test]
fn an_upgrade_that_did_not_succeed_is_an_error_with_its_reason() {
    for (phase, state, expected) in [
        (Phase::RolledBack, State::Staged, "stopped before any machine was restarted: m1 crashed"),
        (Phase::RolledBack, State::Restored, "runs the binary that it ran before: m1 crashed"),
        (
            Phase::Failed,
            State::RollbackFailed,
            "m1 crashed\nThese machines were not rolled back and may run the new binary: m1.",
        ),
    ] {
        let machines = vec![machine("m1", state, "")];
        let failure = "m1 crashed".into();
        let status = pb::UpgradeStatus { phase: phase.into(), machines, failure, ..Default::default() };
        let error = report::print_outcome(&status).expect_err(expected).to_string();
        assert!(error.contains(expected) && !is_running(&status), "{error}");
    }
    assert!(is_running(&pb::UpgradeStatus { phase: 99, ..Default::default() }), "a phase of a later version");
}
