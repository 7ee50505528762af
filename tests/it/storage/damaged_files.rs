//! Damages the files beside a master's databases. The master must start by itself, or after the command that it names.

use std::path::Path;

use k8s_openapi::api::core::v1::Secret;
use kube::api::{Api, PostParams};
use serde_json::json;

use crate::support::{LocalTestCluster, eventually, text};

/// What a power cut on a cheap disk does to a file.
#[derive(Clone, Copy, Debug)]
enum Damage {
    Empty,
    Zero,
    Garble,
    Remove,
}

impl Damage {
    fn apply(self, path: &Path) {
        // Some of the files exist only after a rare event.
        let length = std::fs::metadata(path).map_or(16, |metadata| metadata.len().min(4096)) as usize;
        let bytes = match self {
            Self::Empty | Self::Remove => Vec::new(),
            Self::Zero => vec![0; length],
            Self::Garble => vec![0xff; length],
        };
        std::fs::write(path, bytes).expect("write");
        if matches!(self, Self::Remove) {
            std::fs::remove_file(path).expect("remove");
        }
    }
}

/// The files that a master does without, or writes again. Those of one row are damaged together.
const REPLACEABLE: [(Damage, &[&str]); 4] = [
    (Damage::Empty, &["hactl.json", "master.json", "pki/peer.key", "pki/api.pem", "members"]),
    (Damage::Zero, &["hactl.json.copy", "pki/peer.pem", "pki/api.key", "log.synced", "log.acknowledged", "lock"]),
    (Damage::Remove, &["hactl.json", "master.json", "pki/peer.pem", "pki/api.key", "cluster-settings.json", "reserve"]),
    (
        Damage::Garble,
        &[
            "hactl.json",
            "master.json",
            "pki/peer.key",
            "pki/api.pem",
            "pki/skipped-time.json",
            "cluster-settings.json",
            "settings-trial.json",
            "address.json",
            "last-boot",
            "last-failure",
            "master-error.json",
        ],
    ),
];

/// The files whose contents must come from elsewhere.
const KEYS: [(Damage, &str); 4] = [
    (Damage::Zero, "pki/seal.key"),
    (Damage::Garble, "pki/issuers.sealed"),
    (Damage::Remove, "pki/data-keys.sealed"),
    (Damage::Empty, "pki/client-issuer.pem"),
];

async fn create_secret(local: &LocalTestCluster) {
    let secret = json!({"metadata": {"name": "kept"}, "stringData": {"password": "secret"}});
    let api: Api<Secret> = Api::default_namespaced(local.client("local").await);
    api.create(&PostParams::default(), &serde_json::from_value(secret).expect("a Secret")).await.expect("create");
}

async fn assert_serves_secret(local: &LocalTestCluster, master: &str) {
    local.serves(master).await;
    let api: Api<Secret> = Api::default_namespaced(local.client(master).await);
    assert_eq!(api.get("kept").await.expect("the Secret").data.expect("its data")["password"].0, b"secret");
}

/// Runs the command in backticks in `advice` that contains `word`, with the path of the recovery key. Returns its
/// standard error if it fails.
fn follow(local: &LocalTestCluster, advice: &str, word: &str) -> Result<(), String> {
    let mut commands = advice.split('`').filter_map(|quoted| quoted.strip_prefix("hactl "));
    let command = commands.find(|command| command.contains(word)).unwrap_or_else(|| panic!("no {word} in {advice}"));
    let key = local.dir().join("recovery.key");
    let key = key.to_str().expect("a path");
    let words = command.split(' ').map(|word| if word == "recovery.key" { key } else { word });
    let output = local.hactl(&Vec::from_iter(words));
    if output.status.success() { Ok(()) } else { Err(text(&output.stderr)) }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_master_keeps_its_objects_whichever_file_is_damaged() {
    let local = LocalTestCluster::up(1, 0);
    let data_dir = local.dir().join("master-1");
    let dir = data_dir.to_str().expect("a path");
    eventually("an automatic snapshot is saved", || {
        let mut files = std::fs::read_dir(data_dir.join("auto-snapshots")).into_iter().flatten().flatten();
        files.find(|file| file.file_name().to_string_lossy().ends_with(".snapshot")).ok_or("there is none")
    });
    // The snapshot lacks it.
    create_secret(&local).await;

    for (damage, files) in REPLACEABLE {
        local.ok(&["local", "kill", "master-1"]);
        for file in files {
            damage.apply(&data_dir.join(file));
        }
        local.ok(&["local", "start", "master-1"]);
        assert_serves_secret(&local, "master-1").await;
        eventually("hactl.json and its copy are intact", || {
            let [file, copy] = ["hactl.json", "hactl.json.copy"].map(|name| std::fs::read(data_dir.join(name)).ok());
            if file == copy { Ok(()) } else { Err("they differ") }
        });
    }

    for (damage, file) in KEYS {
        local.ok(&["local", "kill", "master-1"]);
        damage.apply(&data_dir.join(file));
        let logged = local.fails(&["run", "--data-dir", dir]);
        let advice = logged.lines().find_map(|line| line.strip_prefix("error: ")).expect("an error");
        assert!(advice.contains(file), "{advice}");
        let status = local.fails(&["cluster", "status"]);
        assert!(status.contains(advice), "{status}");
        let doctor = text(&local.hactl(&["doctor", "--data-dir", dir]).stdout);
        assert!(doctor.contains(advice), "{doctor}");

        follow(&local, advice, "--keys-only").expect(file);
        local.ok(&["local", "start", "master-1"]);
        assert_serves_secret(&local, "master-1").await;
    }

    // A wrong epoch would fence the other masters, and a damaged marker still fences this one.
    let installation = std::fs::read_to_string(data_dir.join("hactl.json")).expect("read");
    let wrong_epoch = installation.replace(r#""epoch": 1"#, r#""epoch": 3"#);
    for (file, contents, advice) in
        [("hactl.json", wrong_epoch.as_str(), "move it away"), ("overtaken.json", "", "remove that file")]
    {
        local.ok(&["local", "kill", "master-1"]);
        std::fs::write(data_dir.join(file), contents).expect("write");
        let error = local.fails(&["local", "start", "master-1"]);
        assert!(error.contains(file) && error.contains(advice), "{error}");
        std::fs::remove_file(data_dir.join(file)).expect("remove");
        local.ok(&["local", "start", "master-1"]);
        assert_serves_secret(&local, "master-1").await;
    }

    // A snapshot from before a rotation cannot decrypt the database.
    local.ok(&["cluster", "secrets", "rotate-key"]);
    local.ok(&["local", "kill", "master-1"]);
    let keys = data_dir.join("pki/data-keys.sealed");
    let intact = std::fs::read(&keys).expect("read");
    Damage::Empty.apply(&keys);
    let advice = local.fails(&["run", "--data-dir", dir]);
    let error = follow(&local, &advice, "--keys-only").expect_err("too old");
    assert!(error.contains("newer than this snapshot"), "{error}");

    // A start ends the report, however the cause was removed.
    std::fs::write(&keys, intact).expect("write");
    local.ok(&["local", "start", "master-1"]);
    assert_serves_secret(&local, "master-1").await;
    eventually("the error is forgotten", || {
        let warnings = text(&local.hactl(&["cluster", "status"]).stderr);
        if warnings.contains("has not started") { Err(warnings) } else { Ok(()) }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_master_with_damaged_keys_gets_them_from_the_others() {
    let local = LocalTestCluster::up(3, 0);
    create_secret(&local).await;
    let victim = local.masters().into_iter().find(|name| *name != local.leader()).expect("a follower");
    local.ok(&["local", "kill", &victim]);
    for (damage, file) in KEYS {
        damage.apply(&local.dir().join(&victim).join(file));
    }
    Damage::Zero.apply(&local.dir().join(&victim).join("overtaken.json"));

    local.fails(&["local", "start", &victim]);
    let advice = text(&local.hactl(&["cluster", "status"]).stderr);
    follow(&local, &advice, "replace").expect("replaced");
    assert_serves_secret(&local, &victim).await;
}
