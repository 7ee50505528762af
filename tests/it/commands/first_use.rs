//! Tests that the messages that a new user sees are accurate and do not mislead.

use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::process::Command;

use http::{Request, StatusCode};

use crate::support::{HACTL, LocalTestCluster, eventually, run, text};

#[test]
fn basic_commands_print_accurate_messages() {
    let local = LocalTestCluster::up(3, 0);
    let listed = local.hactl(&["cluster", "token", "list"]);
    assert!(listed.status.success() && text(&listed.stdout).is_empty(), "`up` leaves no tokens behind: {listed:?}");
    assert!(text(&listed.stderr).contains("No tokens"), "{listed:?}");
    local.ok(&["cluster", "token", "create", "--node"]);
    let list = local.ok(&["cluster", "token", "list"]);
    assert!(list.contains("23h59m") || list.contains("24h"), "{list}");
    assert!(list.contains("10 nodes"), "{list}");
    let ignored = local.fails(&["cluster", "token", "create", "--master", "--max-nodes", "1"]);
    assert!(ignored.contains("--max-nodes needs --node"), "{ignored}");
    let created = local.hactl(&["cluster", "token", "create", "--master"]);
    assert!(text(&created.stderr).contains("admits 2 masters for 2h"), "{created:?}");
    let list = local.ok(&["cluster", "token", "list"]);
    let row = list.lines().find(|row| row.contains("2 masters")).expect("a token for two masters");
    assert!(row.contains(" 1h59m") || row.contains(" 2h"), "{list}");

    let again = local.hactl(&["local", "start", "master-1"]);
    assert!(text(&again.stderr).contains("master-1 runs already (pid "), "{again:?}");
    assert!(local.ok(&["--version"]).starts_with("hactl 0."));
    let named = local.ok(&["cluster", "kubeconfig"]);
    assert_eq!(named.trim_end(), local.kubeconfig().display().to_string(), "the one in $KUBECONFIG");
    let own = local.dir().join("master-1");
    let named = local.ok(&["cluster", "kubeconfig", "--data-dir", own.to_str().expect("a path")]);
    assert_eq!(named.trim_end(), own.join("admin.kubeconfig").display().to_string(), "a flag wins over $KUBECONFIG");
    let missing = local.fails(&["get", "ns", "--data-dir", "nowhere"]);
    assert!(missing.contains("nowhere/admin.kubeconfig"), "and nothing else is taken: {missing}");
    let missing = local.fails(&["cluster", "kubeconfig", "--kubeconfig", "nowhere"]);
    assert_eq!(missing.matches("os error 2").count(), 1, "{missing}");
    let rejected =
        local.fails(&["cluster", "join", "127.0.0.1:1", "--node", "--token", "hactl-x", "--data-dir", "/tmp/x"]);
    assert!(rejected.starts_with("error: not a join token"), "before anything else is said: {rejected}");

    let empty = local.hactl(&["get", "-n", "nosuch", "cm"]);
    assert!(empty.status.success(), "{empty:?}");
    let empty = text(&empty.stderr);
    assert!(
        empty.contains("No resources found in nosuch namespace.") && empty.contains("no namespace nosuch"),
        "{empty}"
    );
    assert!(local.fails(&["get", "-n", "nosuch", "cm", "x"]).contains("no namespace nosuch"));
    check_access_of_a_colleague(&local);
}

fn check_access_of_a_colleague(local: &LocalTestCluster) {
    let [first, second] = ["first", "second"].map(|name| local.dir().join(name).display().to_string());
    let issue = ["cluster", "kubeconfig", "--user", "jane", "--role"];
    let unknown = local.fails(&[&issue[..], &["viewer", "-o", &first]].concat());
    assert!(unknown.contains("view, edit, admin") && !std::path::Path::new(&first).exists(), "{unknown}");
    let may = |file: &str, action: &[&str]| local.hactl(&[action, &["--kubeconfig", file]].concat()).status.success();

    local.ok(&[&issue[..], &["cluster-admin", "-o", &first]].concat());
    assert_eq!(std::fs::metadata(&first).expect("written").mode() & 0o777, 0o600);
    assert!(may(&first, &["get", "secrets"]));

    let issued = local.hactl(&[&issue[..], &["view", "-n", "default", "--ttl", "1h", "-o", &second]].concat());
    let notes = text(&issued.stderr);
    assert!(notes.contains("has lost the role cluster-admin"), "{notes}");
    assert!(notes.contains("kubectl delete -n default rolebinding hactl:user:jane"), "{notes}");
    assert!(may(&second, &["get", "configmaps"]) && !may(&second, &["get", "secrets"]));
    let denied = local.fails(&[&issue[..], &["admin", "-o", &first, "--kubeconfig", &second]].concat());
    assert!(denied.contains("is forbidden") && !denied.contains("Status {"), "{denied}");
    assert!(!may(&first, &["get", "configmaps"]), "the earlier certificate has no role any more");
    local.ok(&["delete", "-n", "default", "rolebinding", "hactl:user:jane"]);
    assert!(!may(&second, &["get", "configmaps"]));
}

#[test]
#[ignore = "needs root"]
fn a_cluster_started_with_sudo_does_not_look_dead_without_it() {
    const USER: u32 = 65534;
    let local = LocalTestCluster::up(1, 0);
    // `sudo hactl local up` leaves this in the user's home.
    std::fs::set_permissions(local.dir(), Permissions::from_mode(0o755)).expect("chmod");
    std::os::unix::fs::chown(local.kubeconfig(), Some(USER), Some(USER)).expect("chown");
    // The build cache may be closed to the user.
    let program = local.dir().join("program");
    run("install", &[HACTL, program.to_str().expect("a path")]);
    let as_user = |line: &str| {
        let mut command = Command::new(&program);
        command.uid(USER).gid(USER).args(line.split(' '));
        command.env("HACTL_LOCAL_DIR", local.dir()).env("KUBECONFIG", local.kubeconfig());
        command.output().expect("run hactl")
    };

    for line in ["local status", "local kill master-1", "local start master-1", "local up --nodes 0", "local down"] {
        let output = as_user(line);
        assert!(!output.status.success(), "{line}: {output:?}");
        assert!(text(&output.stderr).contains("belongs to another user; use sudo"), "{line}: {output:?}");
    }
    for command in ["replace", "snapshot list", "snapshot restore all.snapshot"] {
        let output = as_user(&format!("cluster {command} --data-dir {}", local.dir().join("master-1").display()));
        assert!(text(&output.stderr).contains("hactl.json; are you root?"), "{command}: {output:?}");
    }
    let status = as_user("cluster status");
    assert!(status.status.success(), "the kubeconfig is enough for this: {status:?}");
}

#[test]
fn apply_takes_directories_and_agrees_with_kubectl() {
    let local = LocalTestCluster::shared(1, 0, "directories");
    let dir = local.work_dir().join("manifests");
    std::fs::create_dir(&dir).expect("dir");
    let object = |name: &str, value: &str| {
        format!(
            "apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}, labels: {{two: x, one: z}}}}\ndata: {{v: '{value}'}}\n"
        )
    };
    std::fs::write(dir.join("a.yaml"), object("a", "1 < 2 & 3")).expect("write");
    std::fs::write(dir.join("b.yml"), object("b", "2")).expect("write");
    let name = dir.to_str().expect("a path");
    assert_eq!(local.ok(&["apply", "-f", name]), "configmap/a created\nconfigmap/b created\n");
    assert_eq!(local.kubectl(&["apply", "-f", name]), "configmap/a unchanged\nconfigmap/b unchanged\n");
    local.kubectl(&["delete", "-f", name]);
    local.kubectl(&["apply", "-f", name]);
    let unchanged = "configmap/a unchanged\nconfigmap/b unchanged\n";
    assert_eq!(local.ok(&["apply", "-f", name]), unchanged, "what kubectl applied");
    assert_eq!(local.kubectl(&["apply", "-f", name]), unchanged);

    // An object that cannot be applied does not block the others.
    std::fs::write(dir.join("a.yaml"), object("A", "1")).expect("write");
    std::fs::write(dir.join("b.yml"), object("b", "3")).expect("write");
    let applied = local.hactl(&["apply", "-f", name]);
    assert!(!applied.status.success(), "{applied:?}");
    assert_eq!(text(&applied.stdout), "configmap/b configured\n");
    assert!(text(&applied.stderr).contains("1 of 2 objects could not be applied"), "{applied:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_quorum_every_error_names_the_cause_and_the_next_step() {
    let local = LocalTestCluster::up(3, 0);
    for master in ["master-1", "master-2"] {
        local.ok(&["local", "kill", master]);
    }
    let shown = eventually("the last master notices that there is no leader", || {
        let shown = local.hactl(&["cluster", "status"]);
        if text(&shown.stdout).contains("There is no leader.") { Ok(shown) } else { Err(format!("{shown:?}")) }
    });
    assert_eq!(shown.status.code(), Some(1), "{shown:?}");
    let reported = text(&shown.stdout);
    for heading in ["[Outage] QuorumLost: cluster", "    [Degraded] MasterUnreachable: master master-1"] {
        assert!(reported.lines().any(|line| line.starts_with(heading)), "{heading}: {reported}");
    }
    assert!(reported.contains("1 of 3 masters responds: without a majority"), "{reported}");
    assert!(reported.contains("Runbook: docs/runbooks/lost-quorum.md"), "{reported}");
    let peer = format!("127.0.0.1:{}", local.plan()["masters"][0]["peer"]);
    assert!(reported.contains(&format!("master-1 does not respond at {peer}")), "the true port: {reported}");
    assert!(local.ok(&["local", "status"]).contains("There is no leader: 1 of 3 masters runs, 2 are needed"));

    // Both commands wait for 20 s.
    let stopped = local.dir().join("master-1").display().to_string();
    let (waited, replaced) = std::thread::scope(|scope| {
        let replaced = scope.spawn(|| local.fails(&["cluster", "replace", "--data-dir", &stopped]));
        (local.fails(&["get", "ns"]), replaced.join().expect("it fails"))
    });
    assert!(replaced.contains("looking for a master to join"), "{replaced}");
    assert!(replaced.contains("nothing was changed, because the cluster has no leader"), "{replaced}");
    assert!(waited.contains("waiting for the masters to respond, at most 20 s"), "{waited}");
    let last = waited.lines().last().unwrap_or_default();
    assert!(last.starts_with("error: gave up after 20 s: "), "{waited}");
    assert!(last.contains("master-3 last heard master-1 ") && last.contains("2 of 3 masters are needed"), "{waited}");

    let client = local.client("master-3").await;
    let request = Request::get("/api/v1/namespaces").body(Vec::new()).expect("a request");
    match client.request::<serde_json::Value>(request).await {
        Err(kube::Error::Api(status)) => {
            assert_eq!(status.code, StatusCode::SERVICE_UNAVAILABLE.as_u16());
            assert!(status.message.contains("master-3 last heard master-1 "), "{}", status.message);
        }
        other => panic!("{other:?}"),
    }
    local.ok(&["local", "start", "master-1"]);
    local.leader();
    local.ok(&["cluster", "status"]);
    assert!(local.ok(&["get", "ns"]).contains("default"), "a majority again");
}
