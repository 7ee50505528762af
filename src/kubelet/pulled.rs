//! What this kubelet has pulled: which names of images are its own to remove, and whose credentials have opened them. Pure.
//!
//! An engine is shared with its owner and with other nodes: an image or a name that was there before is theirs. Not here: pulling
//! (`pull`), and when images are removed (`sweep`). **Invariant:** what only credentials opened runs for no pod without them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::runtime::{Credentials, Image};

/// Credentials remembered per repository; who comes after them asks the registry each time.
const HOLDERS_MAX: usize = 100;

/// Who may use an image of a repository without asking the registry again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Access {
    Anyone,
    /// Those with credentials of these hashes.
    Holders(BTreeSet<String>),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Own {
    /// The names it got from this kubelet.
    pub names: BTreeSet<String>,
    /// By repository.
    access: BTreeMap<String, Access>,
    /// The engine had it before, under whatever name or none: none of its names is this kubelet's to remove.
    #[serde(default)]
    foreign: bool,
    /// Seconds since 1970: when it came, and when a container was last seen to use it.
    pub since: i64,
    pub used: i64,
}

/// By the image's id.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Pulled(pub BTreeMap<String, Own>);

/// One pull that succeeded.
pub struct Pull<'a> {
    pub id: &'a str,
    pub name: &'a str,
    pub repository: &'a str,
    /// What opened the registry; `None`: it is open to anyone.
    pub with: Option<&'a Credentials>,
    /// The engine had this very image under this name before.
    pub was_there: bool,
    /// It had it at all.
    pub was_known: bool,
}

/// Returns whether one of the image's names is in `repository`.
pub fn has_repository(image: &Image, repository: &str) -> bool {
    image.tags.iter().chain(&image.digest).any(|name| crate::registry::repository(name) == repository)
}

fn hash(credentials: &Credentials) -> String {
    let text = format!("{}\0{}", credentials.username, credentials.password);
    hex::encode(ring::digest::digest(&ring::digest::SHA256, text.as_bytes()))
}

impl Pulled {
    /// Returns whether a pod that names `image` by `repository`, and has these credentials for it, may use it without a
    /// pull.
    pub fn may_use(&self, image: &Image, repository: &str, credentials: &[Credentials]) -> bool {
        let Some(own) = self.0.get(&image.id) else { return true };
        match own.access.get(repository) {
            Some(Access::Anyone) => true,
            Some(Access::Holders(known)) => credentials.iter().any(|one| known.contains(&hash(one))),
            // Either the engine's owner gave it this name, or the engine found it by an id, a prefix of one or a bare
            // digest.
            None => has_repository(image, repository),
        }
    }

    /// A container is about to be made of it.
    pub fn note_use(&mut self, id: &str, now: i64) {
        if let Some(own) = self.0.get_mut(id) {
            own.used = now;
        }
    }

    pub fn add(&mut self, pull: &Pull<'_>, now: i64) {
        let new = || Own { foreign: pull.was_known, since: now, ..Own::default() };
        let own = self.0.entry(pull.id.to_owned()).or_insert_with(new);
        own.used = now;
        if !pull.was_there && !own.foreign {
            own.names.insert(pull.name.to_owned());
        }
        let access = own.access.entry(pull.repository.to_owned());
        let access = access.or_insert_with(|| Access::Holders(BTreeSet::new()));
        match (pull.with, access) {
            (None, access) => *access = Access::Anyone,
            (Some(with), Access::Holders(known)) if known.len() < HOLDERS_MAX => {
                known.insert(hash(with));
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn credentials(password: &str) -> Credentials {
        Credentials { username: "u".to_owned(), password: password.to_owned(), server: String::new() }
    }

    #[test]
    fn who_may_use_an_image_that_is_there() {
        let mut pulled = Pulled::default();
        let image = Image { id: "i".to_owned(), tags: vec!["mine:1".to_owned()], ..Image::default() };
        let (good, other) = (credentials("good"), credentials("other"));
        let pull = |with| Pull { id: "i", name: "r/a:1", repository: "r/a", with, was_there: false, was_known: false };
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
    fn what_was_there_before_is_not_ours_to_remove() {
        let mut pulled = Pulled::default();
        for (id, name, was_there, was_known) in [
            ("ours", "a:1", false, false),
            ("ours", "a:2", true, true),
            ("ours", "a:3", false, true),
            ("theirs", "b:1", false, true),
            ("theirs", "b:2", false, true),
        ] {
            pulled.add(&Pull { id, name, repository: "a", with: None, was_there, was_known }, 0);
        }
        assert_eq!(pulled.0["ours"].names, BTreeSet::from(["a:1".to_owned(), "a:3".to_owned()]));
        assert_eq!(pulled.0["theirs"].names, BTreeSet::new());
    }

    #[test]
    fn an_id_is_no_name() {
        let mut pulled = Pulled::default();
        let mut found = Image { id: "sha256:3f2a99".to_owned(), ..Image::default() };
        let may_use = |pulled: &Pulled, found: &Image, name: &str| {
            pulled.may_use(found, &crate::registry::repository(name), &[credentials("good")])
        };
        assert!(may_use(&pulled, &found, "3f2a"), "somebody else brought it");
        let (with, repository) = (Some(&credentials("good")), "r.example/a");
        pulled.add(
            &Pull { id: &found.id, name: "r.example/a:1", repository, with, was_there: false, was_known: false },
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
