//! Tests of `deploy/install.sh` with a stand-in for the binary, a prefix in a temporary directory, and stand-ins for
//! the programs that would change this machine. `make test-long SUITE=install` tests the real release files.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use crate::support::{HACTL, run, text};

const SCRIPT: &str = include_str!("../../../deploy/install.sh");
const BINARY: &str = if cfg!(target_arch = "aarch64") { "hactl-linux-arm64" } else { "hactl-linux-amd64" };
/// Installs from the test's release folder, as `curl | sh` would run the script.
const INSTALL: &str = "cat release/install.sh | sh -s -- --prefix $PWD/prefix --no-dependencies --from";

/// A directory with `release`, `prefix`, `data` and `tools`. The last one comes first in the `PATH`.
struct InstallerFixture {
    dir: tempfile::TempDir,
}

/// Returns a script that responds like the hactl of this version, whose cluster has the state version `stored`.
/// The first master of that cluster is unreachable.
fn fake_binary(version: &str, supported: u32, stored: u32) -> String {
    format!(
        r#"#!/bin/sh
case $1 in
    version) echo '{{"version":"{version}","kubernetes":"v1.36","dataFormat":2,"stateVersion":{supported}}}' ;;
    cluster) printf '{{\n  "stateVersion": %s,\n  "supportedVersion": %s\n}}\n' 0 0 {stored} {supported} ;;
    completion) echo "$2" ;;
    man-pages) mkdir -p "$2" && touch "$2/hactl.1" "$2/hactl-get.1" ;;
esac
"#
    )
}

impl InstallerFixture {
    /// Creates a machine with version 1, and a release of version 2.
    fn new() -> Self {
        let fixture = Self { dir: tempfile::tempdir().expect("a directory") };
        let signers = fixture.path("allowed_signers");
        let script = SCRIPT.replace("/etc/hactl/allowed_signers", signers.to_str().expect("UTF-8"));
        fixture.write("release/install.sh", &script);
        fixture.write("prefix/bin/hactl", &fake_binary("1.0.0", 9, 8));
        fixture.publish(&fake_binary("2.0.0", 9, 8));
        for tool in ["systemctl", "dpkg-query"] {
            fixture.tool(tool, "exit 1");
        }
        // Flushing a busy disk can take long.
        fixture.tool("sync", "");
        fixture
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).expect(name)
    }

    /// Writes an executable file from another process. A file that this one had open for writing could be inherited by
    /// another test's child, and would then be "busy".
    fn write(&self, name: &str, content: &str) {
        let path = self.path(name);
        std::fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
        run("sh", &["-c", r#"printf %s "$1" >"$0""#, path.to_str().expect("UTF-8"), content]);
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).expect("the mode");
    }

    fn tool(&self, name: &str, script: &str) {
        self.write(&format!("tools/{name}"), &format!("#!/bin/sh\n{script}\n"));
    }

    fn publish(&self, binary: &str) {
        self.write(&format!("release/{BINARY}"), binary);
        self.ok("cd release && sha256sum hactl-linux-* >SHA256SUMS");
    }

    fn shell(&self, script: &str) -> Output {
        let path = format!("{}:{}", self.path("tools").display(), std::env::var("PATH").expect("a PATH"));
        let mut command = Command::new("sh");
        command.args(["-ec", script]).current_dir(self.dir.path()).stdin(Stdio::null()).env_clear();
        command.env("PATH", path).env("HACTL_DATA_DIR", self.path("data")).output().expect("sh starts")
    }

    fn ok(&self, script: &str) -> String {
        let output = self.shell(script);
        assert!(output.status.success(), "{script}: {}", text(&output.stderr));
        text(&output.stdout)
    }

    /// Checks that the script fails with this message, and leaves the prefix as it was.
    fn assert_refused(&self, script: &str, message: &str) {
        let files = || self.ok("find prefix | sort; cat prefix/bin/hactl");
        let before = files();
        let output = self.shell(script);
        assert!(!output.status.success() && text(&output.stderr).contains(message), "{script}: {output:?}");
        assert_eq!(files(), before, "{script}");
    }

    fn assert_installed(&self) {
        assert_eq!(self.read("prefix/bin/hactl"), self.read(&format!("release/{BINARY}")));
    }

    /// Serves the release on loopback, and returns its URL. Below `/truncated` the binary ends early.
    fn serve(&self) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        let release = self.path("release");
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
                let path = Path::new(head[0].split(' ').nth(1).expect("a path"));
                let body = std::fs::read_to_string(release.join(path.file_name().expect("a name"))).expect("a file");
                let sent = if path == Path::new("/truncated").join(BINARY) { &body[..body.len() / 2] } else { &body };
                let head = format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", body.len());
                stream.write_all((head + sent).as_bytes()).expect("a response");
            }
        });
        url
    }

    /// Returns the start of a script after which the `PATH` has the installer's basic tools and `further`, but no more.
    fn only_tools(further: &str) -> String {
        format!(
            "for tool in sh cat uname dirname mkdir mktemp rm cp mv chmod touch awk sed tr cut id grep df sha256sum \
             {further}; do ln -sf $(command -v $tool) tools/; done; PATH=$PWD/tools; "
        )
    }
}

#[test]
fn the_installer_installs_from_every_source_and_uninstalls() {
    let stamp = "sed -i \"s|^release_url=''|release_url='URL'|\" release/install.sh";
    let options = "--prefix $PWD/prefix --no-dependencies";
    for script in [
        format!("{INSTALL} URL/"),
        format!("{}{INSTALL} URL", InstallerFixture::only_tools("wget")),
        format!("{INSTALL} release"),
        format!("{stamp}; cat release/install.sh | sh -s -- {options}"),
        // The files beside the script take precedence over the URL.
        format!("{}; sh release/install.sh {options}", stamp.replace("URL", "http://127.0.0.1:1")),
    ] {
        let fixture = InstallerFixture::new();
        let printed = fixture.ok(&script.replace("URL", &fixture.serve()));
        assert!(printed.contains("Installed hactl 2.0.0") && printed.contains("hactl cluster init"), "{printed}");
        fixture.assert_installed();
        assert_eq!(fixture.read("prefix/share/zsh/site-functions/_hactl"), "zsh\n");
        assert!(fixture.path("prefix/share/man/man1/hactl-get.1").exists());
        assert_eq!(fixture.ok("sh release/install.sh --prefix $PWD/prefix --uninstall >&2; find prefix -type f"), "");
    }
}

#[test]
fn the_installer_changes_nothing_after_bad_input() {
    let from_folder = format!("{INSTALL} release");
    let republish = "(cd release; sha256sum hactl-linux-* >SHA256SUMS)";
    for (script, message) in [
        (format!("{INSTALL} URL/truncated"), "cannot get all of"),
        (format!("{}{INSTALL} URL/truncated", InstallerFixture::only_tools("wget")), "cannot get all of"),
        (format!("echo >>release/{BINARY}; {INSTALL} URL"), "the file is incomplete or was altered"),
        (format!("sed -i s/linux-/linux-x/ release/SHA256SUMS; {from_folder}"), "needs a release for its architecture"),
        // The start of an ELF file for a machine that does not exist.
        (
            format!(
                r"printf '\177ELF\2\1\1\0\0\0\0\0\0\0\0\0\2\0\377\377' >release/{BINARY}; {republish}; {from_folder}"
            ),
            "is it for another architecture?",
        ),
        (format!("{INSTALL} missing"), "--from missing is neither a folder nor"),
        (format!("{from_folder} --frob"), "unknown option --frob"),
        ("cd release; cat install.sh | sh -s -- --prefix $PWD/../prefix".to_owned(), "give --from"),
        // The script itself is cut off, just before its options would be passed on.
        ("head -c -9 release/install.sh | sh -s -- --prefix $PWD/prefix --from release".to_owned(), "error"),
    ] {
        let fixture = InstallerFixture::new();
        fixture.assert_refused(&script.replace("URL", &fixture.serve()), message);
    }
    for (tool, script, message) in [
        ("uname", "[ $1 = -s ] && echo Linux || echo riscv64", "architecture is riscv64"),
        ("dpkg-query", "printf 'install ok installed'", "installed as a package"),
    ] {
        let fixture = InstallerFixture::new();
        fixture.tool(tool, script);
        fixture.assert_refused(&from_folder, message);
    }
}

#[test]
fn the_installer_requires_a_signature_where_a_key_is_known() {
    let signed = || {
        let fixture = InstallerFixture::new();
        fixture.write("sign", include_str!("../../../deploy/release/sign"));
        fixture.ok("for key in trusted other; do ssh-keygen -q -t ed25519 -N '' -f $key; done
                    echo hactl $(cat trusted.pub) >allowed_signers
                    HACTL_SIGNING_KEY=trusted sh sign release");
        fixture
    };
    let replace = format!("(cd release; echo 'touch executed' >>{BINARY}; sha256sum {BINARY} >SHA256SUMS);");
    let without_tool = format!("sed -i '/^ *PATH=/d' release/install.sh; {}", InstallerFixture::only_tools(""));

    for (change, options, message) in [
        (replace.as_str(), "URL", "SHA256SUMS was altered"),
        ("sh sign release;", "release", "requires a signature"),
        ("HACTL_SIGNING_KEY=other sh sign release;", "release", "signed by no key"),
        ("ssh-keygen -Y sign -n git -f trusted <release/SHA256SUMS >release/SHA256SUMS.sig;", "release", "no key"),
        ("echo hactl $(cat other.pub) >given;", "release --allowed-signers given", "signed by no key that given"),
        ("", "release --allowed-signers=missing", "cannot read the keys in missing"),
        ("ln -sf missing allowed_signers;", "release", "cannot read the keys"),
        (without_tool.as_str(), "release", "needs ssh-keygen"),
    ] {
        let fixture = signed();
        fixture.assert_refused(&format!("{change} {INSTALL} {options}").replace("URL", &fixture.serve()), message);
        assert!(!fixture.path("executed").exists(), "{change}");
    }
    for (change, options, message) in [
        ("", "URL", "is signed by a key in"),
        ("mv allowed_signers given;", "release --allowed-signers given", "is signed by a key in given"),
        ("rm allowed_signers;", "release", "No signature is verified"),
        ("sh sign release;", "release --no-signature 2>&1", "signature is not verified"),
    ] {
        let fixture = signed();
        let printed = fixture.ok(&format!("{change} {INSTALL} {options}").replace("URL", &fixture.serve()));
        assert!(printed.contains(message), "{options}: {printed}");
        fixture.assert_installed();
    }
}

#[test]
#[ignore = "needs root"]
fn the_installer_keeps_the_old_binary_on_a_full_disk() {
    let fixture = InstallerFixture::new();
    let script = format!(
        "head -c 300000 /dev/zero >>release/{BINARY}; cp prefix/bin/hactl old
         mount -t tmpfs -o size=128k full prefix/bin; cp old prefix/bin/hactl
         if {INSTALL} release 2>&1; then exit 1; fi
         cmp old prefix/bin/hactl; test $(ls -A prefix/bin) = hactl"
    );
    fixture.write("script", &script);
    assert!(fixture.ok("unshare --mount sh -e script").contains("is full"));
}

#[test]
fn the_installer_refuses_a_downgrade_past_the_stored_version() {
    let fixture = InstallerFixture::new();
    fixture.write("data/hactl.json", "{\n  \"format\": 2,\n  \"master\": {\n  }\n}");
    fixture.publish(&fake_binary("0.7.0", 7, 8));
    fixture.assert_refused(&format!("{INSTALL} release"), "reads state versions up to 7");
    // The installed binary supports version 9, but the cluster has not enabled it.
    fixture.publish(&fake_binary("0.8.0", 8, 8));
    fixture.ok(&format!("{INSTALL} release"));
    fixture.assert_installed();
    fixture.publish(&fake_binary("0.7.0", 7, 8));
    fixture.ok(&format!("{INSTALL} release --force"));
    fixture.assert_installed();
}

#[test]
fn the_installer_keeps_the_binary_that_reads_the_data_dir() {
    let fixture = InstallerFixture::new();
    for installation in [r#"{"node": {}}"#, r#"{"format": 1, "node": {}}"#, r#"{"format": 3, "node": {}}"#] {
        fixture.write("data/hactl.json", installation);
        fixture.assert_refused(&format!("{INSTALL} release"), "cannot read the format");
    }

    fixture.write("data/hactl.json", r#"{"format": 2, "node": {}}"#);
    fixture.ok(&format!("{INSTALL} release"));
    fixture.assert_installed();
}

#[test]
fn the_installer_restarts_a_running_unit_only_for_a_new_binary() {
    let fixture = InstallerFixture::new();
    let program = fixture.path("prefix/bin/hactl");
    let log = fixture.path("log");
    let systemctl = format!(
        r#"case $* in
               show*) echo 'ExecStart={{ path={0} ; argv[]={0} run --data-dir /missing ; ignore_errors=no }}' ;;
               *is-active\ hactl-upgrade.service) exit 3 ;;
               *is-active*) ;;
               *) echo "$*" >>{1} ;;
           esac"#,
        program.display(),
        log.display()
    );
    fixture.tool("systemctl", &systemctl);
    assert!(fixture.ok(&format!("{INSTALL} release")).contains("Restarted hactl"));
    assert!(fixture.ok(&format!("{INSTALL} release")).contains("is up to date"));
    assert_eq!(fixture.read("log"), "restart hactl.service\n");
}

#[test]
fn the_installer_adds_a_verified_kubectl_only_with_consent() {
    let fixture = InstallerFixture::new();
    for tool in ["dockerd", "nft", "iptables"] {
        fixture.tool(tool, "");
    }
    fixture.ok("sed -i -e '/^ *PATH=/d' -e 's/^kubectl_releases=.*/kubectl_releases=upstream/' release/install.sh");
    fixture.ok(&InstallerFixture::only_tools("setsid"));
    let installs = |option: &str| {
        fixture.ok(&format!("PATH=$PWD/tools; setsid --wait sh release/install.sh --prefix $PWD/prefix {option}"));
        fixture.path("prefix/bin/kubectl").exists()
    };
    assert!(!installs("--yes"), "the download fails");
    fixture.assert_installed();

    let kubectl = format!("upstream/v1.36.2/bin/linux/{}/kubectl", BINARY.trim_start_matches("hactl-linux-"));
    fixture.write("upstream/stable-1.36.txt", "v1.36.2");
    fixture.write(&kubectl, "genuine");
    fixture.write(&format!("{kubectl}.sha256"), "0");
    assert!(!installs("--yes"), "the checksum differs");

    fixture.ok(&format!("sha256sum {kubectl} | cut -d' ' -f1 >{kubectl}.sha256"));
    assert!(!installs(""));
    assert!(!installs("--no-dependencies"));
    assert!(installs("--yes"));
    assert_eq!(fixture.read("prefix/bin/kubectl"), "genuine");

    fixture.write("prefix/bin/kubectl", "the user's own");
    assert!(installs("--yes"));
    assert_eq!(fixture.read("prefix/bin/kubectl"), "the user's own");
}

#[test]
#[ignore = "needs root"]
fn the_installer_installs_packages_only_with_consent() {
    let fixture = InstallerFixture::new();
    fixture.tool("apt-get", &format!("echo \"$*\" >>{}", fixture.path("log").display()));
    // Without the script's own additions to the PATH, the tools of this machine are not found.
    fixture.ok("sed -i '/^ *PATH=/d' release/install.sh");
    let tools = InstallerFixture::only_tools("setsid");
    let install = format!("{tools}setsid --wait sh release/install.sh --prefix $PWD/prefix");
    assert!(fixture.ok(&install).contains("nftables iptables`, or run this script again with --yes"));
    assert!(!fixture.path("log").exists());
    fixture.ok("find tools -type l -delete");
    fixture.ok(&format!("{install} --yes"));
    let log = fixture.read("log");
    assert!(log.starts_with("update\ninstall -y ") && log.ends_with("nftables iptables\n"), "{log}");
}

#[test]
fn every_visible_command_has_a_man_page() {
    let dir = tempfile::tempdir().expect("a directory");
    run(HACTL, &["man-pages", dir.path().to_str().expect("UTF-8")]);
    let page = std::fs::read_to_string(dir.path().join("hactl-cluster-join.1")).expect("a page");
    assert!(page.contains("token") && dir.path().join("hactl.1").exists(), "{page}");
    assert!(!dir.path().join("hactl-guard.1").exists());
}
