//! Tests hactl's own `exec` and `port-forward` commands, which work without kubectl.

use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Command, Stdio};

use crate::ChildGuard;
use crate::support::{HACTL, LocalTestCluster, text};

pub fn check_all(local: &LocalTestCluster) {
    let output = local.hactl(&["exec", "two", "-c", "tools", "--", "sh", "-c", "echo out; echo err >&2; exit 3"]);
    assert_eq!((text(&output.stdout).as_str(), output.status.code()), ("out\n", Some(3)), "{}", text(&output.stderr));
    assert!(text(&output.stderr).contains("err\n"), "{}", text(&output.stderr));
    let missing = local.fails(&["exec", "two", "-c", "none", "--", "sh"]);
    assert!(missing.contains("container none is not valid for pod two"), "{missing}");

    let mut cat = start(local, &["exec", "-i", "svc/two", "-c", "tools", "--", "cat"]);
    let bytes = crate::bytes();
    let mut stdin = cat.0.stdin.take().expect("stdin");
    let feeding = std::thread::spawn({
        let bytes = bytes.clone();
        move || stdin.write_all(&bytes)
    });
    let mut repeated = Vec::new();
    cat.0.stdout.take().expect("stdout").read_to_end(&mut repeated).expect("read");
    feeding.join().expect("no panic").expect("all is taken");
    assert!(repeated == bytes, "{} bytes came back", repeated.len());
    assert!(cat.0.wait().expect("it ends").success());

    let mut forward = start(local, &["port-forward", "svc/two", ":80"]);
    let mut output = BufReader::new(forward.0.stdout.take().expect("stdout"));
    let mut line = String::new();
    output.read_line(&mut line).expect("a line");
    let address = line.strip_prefix("Forwarding from ").and_then(|line| line.split(' ').next());
    let address = address.unwrap_or_else(|| panic!("{line:?}"));
    for _ in 0..2 {
        let mut stream = std::net::TcpStream::connect(address).expect("it listens");
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").expect("sent");
        let mut page = String::new();
        stream.read_to_string(&mut page).expect("an answer");
        assert!(page.contains("version 1"), "{page:?}");
    }
}

fn start(local: &LocalTestCluster, arguments: &[&str]) -> ChildGuard {
    let mut command = Command::new(HACTL);
    command.args(arguments).env("KUBECONFIG", local.kubeconfig()).stdin(Stdio::piped()).stdout(Stdio::piped());
    ChildGuard(command.spawn().expect("run hactl"))
}
