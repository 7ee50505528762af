//! Tests that a restore, a recovery and a replacement work wherever the data dir is.

use std::path::Path;
use std::process::Command;

use crate::support::{HACTL, LocalTestCluster, text};

/// Turns `$dir` into an overlay whose lower layer has the current files, as in a container that was committed.
const OVERLAY: &str = r#"mkdir "$dir.layers"; mount -t tmpfs tmpfs "$dir.layers"; cd "$dir.layers"
    cp -a "$dir" lower; mkdir upper work
    mount -t overlay overlay -o lowerdir=lower,upperdir=upper,workdir=work,redirect_dir=off "$dir""#;
/// Moves the log of `$dir` to a file system of its own, and its keys behind a relative link.
const SPLIT: &str = r#"cd "$dir"; mv log log.old; mkdir log; mount -t tmpfs tmpfs log
    mv log.old/* log; rmdir log.old; mkdir log/lost+found
    mv pki "$dir.keys"; ln -s "../${dir##*/}.keys" pki"#;

/// Gives this thread, and the processes that it starts, mounts of their own.
fn isolate_mounts() {
    use nix::mount::{MsFlags, mount};

    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).expect("a mount namespace needs root");
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>).expect("mount");
}

/// Stops the masters, whose records the lab cannot see behind this thread's mounts.
struct StopOnDrop<'a>(&'a LocalTestCluster);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.hactl(&["local", "down"]);
    }
}

fn succeed(command: &mut Command) {
    let output = command.output().expect("it runs");
    assert!(output.status.success(), "{command:?}: {}", text(&output.stderr));
}

fn prepare(dir: &Path, script: &str) {
    succeed(Command::new("sh").args(["-ec", script]).env("dir", dir));
}

/// Asserts that the database in `dir`, which may have been moved aside, is whole.
fn assert_readable(dir: &Path, installation: &serde_json::Value) {
    let member = installation["master"]["member_id"].as_u64().expect("an ID");
    let cluster = installation["cluster_id"].as_str().expect("an ID");
    let read = master::membership::epoch::read_offline_state(dir, cluster, member);
    let state = read.unwrap_or_else(|error| panic!("{}: {error}", dir.display())).state;
    assert!(state.get(&state::Key::namespace("default")).is_some(), "{}", dir.display());
}

fn installation(dir: &Path) -> serde_json::Value {
    serde_json::from_slice(&std::fs::read(dir.join("hactl.json")).expect("hactl.json")).expect("JSON")
}

#[test]
#[ignore = "needs root"]
fn a_snapshot_is_restored_into_any_data_dir_and_over_any_database() {
    let local = LocalTestCluster::up(1, 0);
    local.ok(&["cluster", "snapshot", "save", &local.dir().join("all.snapshot").display().to_string()]);
    local.ok(&["local", "kill", "master-1"]);
    isolate_mounts();

    // The data dir, and the scripts that run before the first restore and before the second.
    for (name, before, between) in [
        ("missing/parent/data", "", ""),
        ("mount-point", r#"mkdir "$dir"; mount -t tmpfs tmpfs "$dir"; mkdir "$dir/lost+found""#, ""),
        ("link", r#"mkdir "$dir.disk"; mount -t tmpfs tmpfs "$dir.disk"; ln -s "$dir.disk" "$dir""#, ""),
        ("overlay", &*format!("mkdir \"$dir\"; {OVERLAY}"), ""),
        ("lower-layer", "", OVERLAY),
        ("split", "", SPLIT),
    ] {
        let dir = local.dir().join(name);
        let mut restore = Command::new(HACTL);
        restore.args(["cluster", "snapshot", "restore", "all.snapshot", "--recovery-key-file", "recovery.key"]);
        restore.args(["--yes", "--node-name", "m", "--advertise", "127.0.0.1", "--data-dir", name]);
        restore.current_dir(local.dir()).env("TMPDIR", "/nonexistent");

        prepare(&dir, before);
        succeed(&mut restore);
        let first = installation(&dir);
        let keys = std::fs::read(dir.join("pki/seal.key")).expect("a key");

        prepare(&dir, between);
        succeed(&mut restore);
        assert_readable(&dir, &installation(&dir));
        let aside = dir.join(format!("replaced-{}-epoch-{}", first["master"]["member_id"], first["epoch"]));
        assert_readable(&aside, &first);
        assert_eq!(std::fs::read(aside.join("pki/seal.key")).expect("the previous key"), keys, "{name}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_restore_says_what_to_do_if_the_previous_log_does_not_fit_aside() {
    let local = LocalTestCluster::up(1, 0);
    let file = local.dir().join("all.snapshot").display().to_string();
    let key = local.dir().join("recovery.key").display().to_string();
    local.ok(&["cluster", "snapshot", "save", &file]);
    local.ok(&["local", "kill", "master-1"]);
    isolate_mounts();
    let dir = local.dir().join("master-1");
    prepare(&dir, SPLIT);
    prepare(&dir, r#"cd "$dir"; mkdir replaced-1; mount -t tmpfs -o size=8m tmpfs replaced-1"#);
    prepare(&dir, r#"head -c 16M /dev/zero >"$dir/log/large""#);

    let command = local.restore_command(&file, &key, "master-1");
    let restore = Vec::from_iter(command.iter().map(String::as_str).chain(["--yes"]));
    let error = local.fails(&restore);
    assert!(error.contains("move its contents elsewhere"), "{error}");
    assert!(dir.join("log/large").exists() && !dir.join("replaced-1/log.partial").exists());

    prepare(&dir, r#"rm -r "$dir"/log/*"#);
    local.ok(&restore);
    assert_readable(&dir, &installation(&dir));
}

#[test]
#[ignore = "needs root"]
fn masters_are_recovered_and_replaced_where_directories_cannot_be_renamed() {
    let local = LocalTestCluster::up(3, 0);
    for master in local.masters() {
        local.ok(&["local", "kill", &master]);
    }
    isolate_mounts();
    let [first, second, third] = ["master-1", "master-2", "master-3"].map(|name| local.dir().join(name));
    let _stop = StopOnDrop(&local);
    prepare(&first, OVERLAY);
    prepare(&second, OVERLAY);
    prepare(&third, SPLIT);

    local.ok(&["cluster", "recover", "--from-this-member", "--yes", "--data-dir", &first.display().to_string()]);
    local.ok(&["local", "start", "master-1"]);
    for dir in [second, third] {
        local.ok(&["cluster", "replace", "--data-dir", &dir.display().to_string()]);
    }
    for master in local.masters() {
        local.ok(&["get", "namespace", "default", "--context", &master]);
    }
}
