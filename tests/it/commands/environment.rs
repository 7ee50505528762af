//! Tests that the command line honors the environment variables of kubectl and of the AWS CLI.

use std::io::{BufRead, BufReader, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::{Command, Output};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::support::{HACTL, LocalTestCluster, text};

/// An HTTP proxy that records requests. It connects every tunnel to one address, and denies everything else.
struct RecordingHttpProxy {
    address: String,
    requests: Arc<Mutex<Vec<String>>>,
}

impl RecordingHttpProxy {
    fn start(upstream: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
        let proxy = Self { address: listener.local_addr().expect("address").to_string(), requests: Arc::default() };
        let requests = proxy.requests.clone();
        let upstream = upstream.to_owned();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let requests = requests.clone();
                let upstream = upstream.clone();
                std::thread::spawn(move || serve(client, &upstream, &requests));
            }
        });
        proxy
    }

    /// Returns the heads of the requests since the last call.
    fn take_requests(&self) -> String {
        std::mem::take(&mut *self.requests.lock()).join("\n")
    }
}

fn serve(mut client: TcpStream, upstream: &str, requests: &Mutex<Vec<String>>) -> std::io::Result<()> {
    let mut reader = BufReader::new(client.try_clone()?);
    let head: Vec<String> = (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    requests.lock().push(head.join("; "));
    if head.first().is_some_and(|line| line.starts_with("CONNECT ")) {
        let mut server = TcpStream::connect(upstream)?;
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
        let mut responses = server.try_clone()?;
        std::thread::spawn(move || std::io::copy(&mut responses, &mut client));
        std::io::copy(&mut reader, &mut server)?;
        return server.shutdown(Shutdown::Both);
    }
    client.write_all(b"HTTP/1.1 403 Forbidden\r\nconnection: close\r\ncontent-length: 0\r\n\r\n")?;
    // Closing before the body is read would reset the connection.
    std::io::copy(&mut reader, &mut std::io::sink()).map(drop)
}

/// Runs hactl with only these variables; in particular without `RUNTIME_DIR`.
fn hactl(variables: &[(&str, &str)], command: &str) -> Output {
    Command::new(HACTL)
        .env_clear()
        .envs(variables.iter().copied())
        .args(command.split(' '))
        .output()
        .expect("run hactl")
}

fn succeeds(variables: &[(&str, &str)], command: &str) -> String {
    let output = hactl(variables, command);
    assert!(output.status.success(), "{command} with {variables:?}: {}", text(&output.stderr));
    text(&output.stdout)
}

#[test]
fn proxies_and_kubeconfig_lists_work_as_with_kubectl() {
    let local = LocalTestCluster::shared(1, 0, "proxies");
    let file = |name: &str| local.work_dir().join(name).display().to_string();
    let own = local.kubeconfig().display().to_string();
    let remote = file("remote");
    let data_dir = local.dir().join("master-1").display().to_string();
    // This server can only be reached through the proxy.
    succeeds(&[], &format!("cluster kubeconfig --data-dir {data_dir} --server https://api.invalid:6443 -o {remote}"));
    let proxy = RecordingHttpProxy::start(&local.address("master-1"));
    let url = format!("me:secret@{}", proxy.address);

    for command in ["get namespaces", "cluster status"] {
        succeeds(&[("KUBECONFIG", &remote), ("https_proxy", &url), ("NO_PROXY", "127.0.0.1,,.example")], command);
        let requests = proxy.take_requests();
        assert!(requests.contains("CONNECT api.invalid:6443") && requests.contains("Basic bWU6c2VjcmV0"), "{requests}");
        succeeds(&[("KUBECONFIG", &own), ("HTTPS_PROXY", &url)], command);
        assert_eq!(proxy.take_requests(), "", "loopback is never proxied");
    }
    let error =
        text(&hactl(&[("KUBECONFIG", &remote), ("HTTPS_PROXY", "me:secret@127.0.0.1:1")], "get namespaces").stderr);
    assert!(error.contains("http://127.0.0.1:1") && error.contains("NO_PROXY") && !error.contains("secret"), "{error}");

    // The first file sets only the cluster, with a proxy-url that wins over the variables. The user comes from the last
    // file.
    let mut partial: serde_json::Value =
        serde_yaml::from_str(&std::fs::read_to_string(&remote).expect("read")).expect("YAML");
    partial["clusters"][0]["cluster"]["proxy-url"] = format!("http://{url}").into();
    std::fs::write(file("partial"), serde_json::json!({ "clusters": partial["clusters"] }).to_string()).expect("write");
    let list = format!("{}:{}::{remote}", file("missing"), file("partial"));
    for command in ["get namespaces", "cluster status"] {
        succeeds(&[("KUBECONFIG", &list), ("HTTPS_PROXY", "not a URL"), ("NO_PROXY", "*")], command);
        assert!(proxy.take_requests().contains("CONNECT api.invalid:6443"));
    }
    assert_eq!(succeeds(&[("KUBECONFIG", &list)], "cluster kubeconfig").trim(), remote);

    let missing = file("missing");
    let dangling = [("KUBECONFIG", missing.as_str()), ("HACTL_DATA_DIR", &data_dir)];
    assert_eq!(succeeds(&dangling, "cluster kubeconfig").trim(), format!("{data_dir}/admin.kubeconfig"));
    assert!(!hactl(&dangling, "get namespaces").status.success(), "a mistyped path does not select another cluster");
}

#[test]
#[cfg(feature = "aws")]
fn aws_calls_follow_the_endpoint_variables_the_profile_and_the_proxy() {
    let dir = tempfile::tempdir().expect("dir");
    let proxy = RecordingHttpProxy::start("127.0.0.1:1");
    let config = dir.path().join("config").display().to_string();
    let profile = "[profile test]\nregion = moon-1\naws_access_key_id = AKID\naws_secret_access_key = key\n";
    std::fs::write(&config, profile).expect("write");
    let home = dir.path().display().to_string();
    let url = format!("me:secret@{}", proxy.address);
    let common = [("HOME", home.as_str()), ("AWS_CONFIG_FILE", &config), ("AWS_PROFILE", "test"), ("HTTP_PROXY", &url)];
    let all = ("AWS_ENDPOINT_URL", "http://all.invalid");
    for (endpoints, expected) in [
        (vec![all], "POST http://all.invalid/ "),
        (vec![all, ("AWS_ENDPOINT_URL_EC2", "http://ec2.invalid")], "POST http://ec2.invalid/ "),
    ] {
        let output = hactl(
            &[&common[..], &endpoints[..]].concat(),
            "cloud plan --provider aws --download https://example.invalid/hactl --sha256 0000000000000000000000000000000000000000000000000000000000000000",
        );
        let requests = proxy.take_requests();
        let error = text(&output.stderr);
        for part in [expected, "Credential=AKID/", "/moon-1/ec2/", "Basic bWU6c2VjcmV0"] {
            assert!(requests.contains(part), "no {part:?} in {requests:?}: {error}");
        }
    }
}
