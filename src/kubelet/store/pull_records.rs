//! Records the images that this kubelet has pulled: which names it may remove, and which credentials were used. Does no
//! IO.
//!
//! The container runtime is shared with the machine's users and with other nodes, so images and names that existed
//! before are never removed. **Invariant:** an image that was pulled only with credentials is not used for a pod
//! without them. As in KEP-2535, the Secret that held them stays sufficient when its contents are renewed.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::runtime::images::registry;
use crate::runtime::{RegistryCredentials, RuntimeImage};

/// Maximum number of credentials remembered per image and repository. Pods with further credentials contact the
/// registry each time.
const MAX_CREDENTIAL_HASHES: usize = 100;
/// Maximum number of hashes and sources together. Renewed passwords therefore leave capacity for further Secrets.
const MAX_HOLDERS: usize = 2 * MAX_CREDENTIAL_HASHES;
/// Maximum number of workloads' images for which one image is the spare copy.
const MAX_COPY_NAMES: usize = 64;

/// Specifies which pods may use a pulled image without authenticating to its registry again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum AccessPolicy {
    Anyone,
    /// Pods whose credentials have one of these hashes or sources.
    Holders(BTreeSet<String>),
}

/// Ownership, access rules and last use of one image that this kubelet has pulled.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImagePullRecord {
    /// The image names that this kubelet's pulls created.
    pub names: BTreeSet<String>,
    /// The references `repository@digest` for which a mirror delivered the image. The runtime does not know them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub aliases: BTreeSet<String>,
    /// The workloads' images of which this is the spare copy, each as `name@digest` with the digest that the masters
    /// sent. The registry has named this image for `name`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    copy_of: BTreeSet<String>,
    /// Access rules for the image, by repository.
    access: BTreeMap<String, AccessPolicy>,
    /// Whether the container runtime had the image before this kubelet pulled it. None of its names may be removed
    /// then.
    #[serde(default)]
    foreign: bool,
    /// Whether the image was pulled as a spare copy, and no pod has needed it since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub spare: bool,
    /// Time of the first pull, in seconds since the Unix epoch.
    pub since: i64,
    /// Time at which a container was last seen using the image, in seconds since the Unix epoch.
    pub used: i64,
}

/// Records of the images that this kubelet has pulled, by image ID.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ImagePullRecords(pub BTreeMap<String, ImagePullRecord>);

/// Describes an image pull that succeeded.
pub struct CompletedImagePull<'a> {
    /// ID of the pulled image.
    pub id: &'a str,
    /// The image reference that was pulled.
    pub name: &'a str,
    /// Fully qualified repository of the image, without tag or digest.
    pub repository: &'a str,
    /// The credentials that the registry accepted, or `None` for an anonymous pull.
    pub credentials: Option<&'a RegistryCredentials>,
    /// Whether the container runtime already had this image under this name.
    pub name_existed: bool,
    /// Whether the container runtime already had this image under any name.
    pub image_existed: bool,
}

/// Returns whether one of the image's names is in `repository`.
pub fn has_repository(image: &RuntimeImage, repository: &str) -> bool {
    image.tags.iter().chain(&image.digests).any(|name| registry::repository(name) == repository)
}

fn hash(credentials: &RegistryCredentials) -> String {
    let text = format!("{}\0{}", credentials.username, credentials.password);
    hex::encode(ring::digest::digest(&ring::digest::SHA256, text.as_bytes()))
}

fn source(credentials: &RegistryCredentials) -> String {
    format!("source:{}", credentials.source)
}

/// Remembers credentials that the registry has accepted.
fn add_holder(known: &mut BTreeSet<String>, credentials: &RegistryCredentials) {
    if known.len() < MAX_CREDENTIAL_HASHES {
        known.insert(hash(credentials));
    }
    if known.len() < MAX_HOLDERS && !credentials.source.is_empty() {
        known.insert(source(credentials));
    }
}

impl ImagePullRecords {
    /// Returns whether a pod that names `image` by `repository`, and has these credentials for it, may use it without a
    /// pull.
    pub fn may_use(&self, image: &RuntimeImage, repository: &str, credentials: &[RegistryCredentials]) -> bool {
        let Some(record) = self.0.get(&image.id) else { return true };
        match record.access.get(repository) {
            Some(AccessPolicy::Anyone) => true,
            Some(AccessPolicy::Holders(known)) => {
                credentials.iter().any(|one| known.contains(&hash(one)) || known.contains(&source(one)))
            }
            // Either a user of the machine gave the image this name, or the runtime found it by an ID, an ID prefix or
            // a bare digest.
            None => has_repository(image, repository),
        }
    }

    /// Records that a container is about to be created from this image.
    pub fn record_use(&mut self, id: &str, now: i64) {
        if let Some(record) = self.0.get_mut(id) {
            record.used = now;
            record.spare = false;
        }
    }

    /// Marks an image as a spare copy, unless the node had it before `began`, in seconds since the Unix epoch, or a pod
    /// has pulled it under another name.
    pub fn mark_spare(&mut self, id: &str, began: i64) {
        if let Some(record) = self.0.get_mut(id) {
            record.spare |= record.since >= began && record.names.len() == 1;
        }
    }

    /// Records that the image `id`, and no other, is the spare copy of a workload's image `name@digest`.
    pub fn add_copy(&mut self, id: &str, name: &str) {
        for record in self.0.values_mut() {
            record.copy_of.remove(name);
        }
        let Some(record) = self.0.get_mut(id) else { return };
        if record.copy_of.len() >= MAX_COPY_NAMES {
            record.copy_of.pop_first();
        }
        record.copy_of.insert(name.to_owned());
    }

    /// Returns the ID of the spare copy of a workload's image `name@digest`.
    pub fn find_copy(&self, name: &str) -> Option<String> {
        self.0.iter().find(|(_, record)| record.copy_of.contains(name)).map(|(id, _)| id.clone())
    }

    /// Returns whether the image has the tag `name`, or this kubelet has pulled it under that tag.
    pub fn has_had_tag(&self, image: &RuntimeImage, name: &str) -> bool {
        let qualify = |name: &str| registry::with_repository(name, &registry::repository(name));
        let wanted = qualify(name);
        let pulled = self.0.get(&image.id).into_iter().flat_map(|record| &record.names);
        image.tags.iter().chain(pulled).any(|known| qualify(known) == wanted)
    }

    /// Returns the IDs of the spare copies.
    pub fn spare_ids(&self) -> BTreeSet<String> {
        self.0.iter().filter(|(_, record)| record.spare).map(|(id, _)| id.clone()).collect()
    }

    /// Records the sources of those `credentials` that the registry has accepted for this image before.
    pub fn add_sources(&mut self, id: &str, repository: &str, credentials: &[RegistryCredentials]) {
        let Some(record) = self.0.get_mut(id) else { return };
        let Some(AccessPolicy::Holders(known)) = record.access.get_mut(repository) else { return };
        for one in credentials {
            if known.contains(&hash(one)) {
                add_holder(known, one);
            }
        }
    }

    /// Records a successful pull at `now`, in seconds since the Unix epoch.
    pub fn add(&mut self, pull: &CompletedImagePull<'_>, now: i64) {
        match (pull.credentials, self.insert(pull, now)) {
            (None, access) => *access = AccessPolicy::Anyone,
            (Some(with), AccessPolicy::Holders(known)) => add_holder(known, with),
            (Some(_), AccessPolicy::Anyone) => {}
        }
    }

    /// Records a pull that a mirror served under the name `mirrored`, with the manifest `digest`.
    pub fn add_mirrored(&mut self, pull: &CompletedImagePull<'_>, mirrored: &str, digest: Option<&str>, now: i64) {
        self.add(&CompletedImagePull { name: mirrored, name_existed: false, ..*pull }, now);
        if !pull.name.contains('@') {
            self.add(pull, now);
        }
        if let Some(record) = self.0.get_mut(pull.id) {
            record.aliases.extend(digest.map(|digest| format!("{}@{digest}", pull.repository)));
        }
    }

    /// Adds to each image that a mirror delivered the digest references by which pods know it.
    pub fn apply_aliases(&self, images: &mut [RuntimeImage]) {
        for image in images {
            let Some(record) = self.0.get(&image.id) else { continue };
            let others = image.digests.iter().filter(|digest| !record.aliases.contains(*digest));
            image.digests = record.aliases.iter().chain(others).cloned().collect();
        }
    }

    /// Returns the ID of the image that a mirror delivered for `repository@digest`.
    pub fn find_alias(&self, alias: &str) -> Option<String> {
        self.0.iter().find(|(_, record)| record.aliases.contains(alias)).map(|(id, _)| id.clone())
    }

    /// Records an image that has arrived although its pull failed. This gives nobody the right to use it.
    pub fn add_interrupted(&mut self, pull: &CompletedImagePull<'_>, now: i64) {
        self.insert(pull, now);
    }

    fn insert(&mut self, pull: &CompletedImagePull<'_>, now: i64) -> &mut AccessPolicy {
        let new = || ImagePullRecord { foreign: pull.image_existed, since: now, ..ImagePullRecord::default() };
        let record = self.0.entry(pull.id.to_owned()).or_insert_with(new);
        record.used = now;
        if !pull.name_existed && !record.foreign {
            record.names.insert(pull.name.to_owned());
        }
        let access = record.access.entry(pull.repository.to_owned());
        access.or_insert_with(|| AccessPolicy::Holders(BTreeSet::new()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn credentials(password: &str) -> RegistryCredentials {
        RegistryCredentials { username: "u".to_owned(), password: password.to_owned(), ..Default::default() }
    }

    #[test]
    fn a_secret_keeps_its_right_when_it_is_renewed() {
        let of =
            |source: &str, password: &str| [RegistryCredentials { source: source.to_owned(), ..credentials(password) }];
        let image = RuntimeImage { id: "i".to_owned(), ..RuntimeImage::default() };
        let first = of("a", "first");
        let pull = CompletedImagePull {
            id: "i",
            name: "r/a:1",
            repository: "r/a",
            credentials: first.first(),
            name_existed: false,
            image_existed: false,
        };
        let mut pulled = ImagePullRecords::default();
        pulled.add_interrupted(&pull, 0);
        assert!(!pulled.may_use(&image, "r/a", &first));

        pulled.add(&pull, 0);
        pulled.add_sources("i", "r/a", &of("a", "second"));
        pulled.add_sources("i", "r/a", &of("copy", "first"));
        for (source, expected) in [("a", true), ("copy", true), ("other", false), ("", false)] {
            assert_eq!(pulled.may_use(&image, "r/a", &of(source, "second")), expected, "{source}");
        }
    }

    #[test]
    fn cached_private_image_requires_matching_credentials() {
        let mut pulled = ImagePullRecords::default();
        let image = RuntimeImage { id: "i".to_owned(), tags: vec!["mine:1".to_owned()], ..RuntimeImage::default() };
        let good = credentials("good");
        let other = credentials("other");
        let pull = |with| CompletedImagePull {
            id: "i",
            name: "r/a:1",
            repository: "r/a",
            credentials: with,
            name_existed: false,
            image_existed: false,
        };
        assert!(pulled.may_use(&image, "r/a", &[]), "somebody else brought it");
        pulled.add(&pull(Some(&good)), 1);
        assert!(!pulled.may_use(&image, "r/a", &[]));
        assert!(!pulled.may_use(&image, "r/a", std::slice::from_ref(&other)));
        assert!(pulled.may_use(&image, "r/a", &[other, good.clone()]));
        assert!(pulled.may_use(&image, "docker.io/library/mine", &[]), "the engine's owner named it so");
        pulled.add(&pull(None), 2);
        pulled.add(&pull(Some(&good)), 3);
        assert!(pulled.may_use(&image, "r/a", &[]), "the registry is open by now");
        assert_eq!((pulled.0["i"].since, pulled.0["i"].used), (1, 3));
        assert!(!serde_json::to_string(&pulled).expect("JSON").contains("good"));
    }

    #[test]
    fn preexisting_images_and_names_are_not_owned() {
        let mut pulled = ImagePullRecords::default();
        for (id, name, was_there, was_known) in [
            ("ours", "a:1", false, false),
            ("ours", "a:2", true, true),
            ("ours", "a:3", false, true),
            ("theirs", "b:1", false, true),
            ("theirs", "b:2", false, true),
        ] {
            pulled.add(
                &CompletedImagePull {
                    id,
                    name,
                    repository: "a",
                    credentials: None,
                    name_existed: was_there,
                    image_existed: was_known,
                },
                0,
            );
        }
        assert_eq!(pulled.0["ours"].names, BTreeSet::from(["a:1".to_owned(), "a:3".to_owned()]));
        assert_eq!(pulled.0["theirs"].names, BTreeSet::new());
    }

    #[test]
    fn image_id_does_not_bypass_the_credential_check() {
        let mut pulled = ImagePullRecords::default();
        let mut found = RuntimeImage { id: "sha256:3f2a99".to_owned(), ..RuntimeImage::default() };
        let may_use = |pulled: &ImagePullRecords, found: &RuntimeImage, name: &str| {
            pulled.may_use(found, &registry::repository(name), &[credentials("good")])
        };
        assert!(may_use(&pulled, &found, "3f2a"), "somebody else brought it");
        let with = Some(&credentials("good"));
        let repository = "r.example/a";
        pulled.add(
            &CompletedImagePull {
                id: &found.id,
                name: "r.example/a:1",
                repository,
                credentials: with,
                name_existed: false,
                image_existed: false,
            },
            0,
        );
        for (name, expected) in
            [("3f2a", false), ("sha256:3f2a99", false), ("other/a@sha256:3f2a99", false), ("r.example/a:1", true)]
        {
            assert_eq!(may_use(&pulled, &found, name), expected, "{name}");
        }
        found.tags = vec!["3f2a:latest".to_owned()];
        assert!(may_use(&pulled, &found, "3f2a"), "it has this name");
    }
}
