//! What a pod's claims say of its node: where their volumes are or can be made, and who holds them.

use std::collections::BTreeSet;

use objects::kinds::CLOUD_DRIVER;
use objects::meta;
use serde_json::Value;
use state::{Command, Expect, Key, Record, State};

use super::cluster::Cluster;
use super::node::Node;
use crate::storage::{self, Offer, SELECTED_NODE, Sharing};
use crate::{emit, json, placement, record};

/// One claim of a pod that is being placed.
pub struct Claim<'a> {
    key: Key,
    present: &'a Record,
    object: Value,
    /// Its volume, or those it could have.
    offers: Vec<Offer<'a>>,
    is_bound: bool,
    /// The StorageClass that would make one.
    maker: Option<Value>,
}

#[derive(Clone, Copy)]
pub enum Objection {
    InUse(Sharing),
    Elsewhere,
    NoVolume,
    TooManyDisks,
}

impl<'a> Claim<'a> {
    /// # Errors
    /// Why no node takes a pod with this claim now.
    pub fn read(root: &'a State, key: &Key, is_used: bool) -> Result<Self, String> {
        let present = root.get(key).ok_or_else(|| format!("persistentvolumeclaim {:?} not found", key.name))?;
        if present.header.deletion_ms != 0 {
            return Err(format!("persistentvolumeclaim {:?} is being deleted", key.name));
        }
        let object = record::parse(present);
        let bound = storage::volume_of(present).and_then(|key| {
            let record = root.get(&key)?;
            Some(Offer { key: root.by_uid(&record.header.uid)?, record, volume: record::parse(record) })
        });
        let is_bound = bound.is_some();
        let offers = match bound {
            Some(bound) => vec![bound],
            None if !storage::waits_for_consumer(root, &object) => {
                return Err("pod has unbound immediate PersistentVolumeClaims".to_owned());
            }
            // Another pod has just chosen its volume, or its node.
            None if is_used || !meta::annotation(&object, SELECTED_NODE).is_empty() => {
                return Err(format!("persistentvolumeclaim {:?} is being bound", key.name));
            }
            None => storage::offers(root, key, &object),
        };
        let maker = storage::maker(root, &object).ok().filter(|_| !offers.iter().any(Offer::is_reserved));
        Ok(Self { key: key.clone(), present, object, offers, is_bound, maker })
    }
}

/// The volume of each claim on this node; `None`: one is to be made.
///
/// # Errors
/// Which claim is against the node, and why.
pub fn choose<'a>(
    claims: &'a [Claim<'a>],
    cluster: &Cluster,
    node: usize,
) -> Result<Vec<Option<&'a Offer<'a>>>, (&'a str, Objection)> {
    let (node, mut chosen) = (&cluster.nodes[node], Vec::<Option<&Offer<'_>>>::new());
    for claim in claims {
        let sharing = Sharing::of(&claim.object);
        if !cluster.users(&claim.key).all(|holder| sharing.allows(holder, &node.name)) {
            return Err((&claim.key.name, Objection::InUse(sharing)));
        }
        let mut free = claim.offers.iter().filter(|offer| chosen.iter().flatten().all(|other| other.key != offer.key));
        let found = free.find(|offer| {
            placement::selects(json::at(&offer.volume, "spec.nodeAffinity.required"), &node.name, &node.offer.labels)
        });
        if found.is_none() && !claim.maker.as_ref().is_some_and(|class| storage::makes_on(class, &node.offer.labels)) {
            return Err((&claim.key.name, if claim.is_bound { Objection::Elsewhere } else { Objection::NoVolume }));
        }
        let driver = found.map_or_else(
            || claim.maker.as_ref().map(|class| &class["provisioner"]),
            |offer| Some(&offer.volume["spec"]["csi"]["driver"]),
        );
        if driver.is_some_and(|driver| driver == CLOUD_DRIVER) && !takes_disks(node, claims) {
            return Err((&claim.key.name, Objection::TooManyDisks));
        }
        chosen.push(found);
    }
    Ok(chosen)
}

/// Every claim counts as one: in a cloud nearly all are.
fn takes_disks(node: &Node, claims: &[Claim<'_>]) -> bool {
    let all = node.pods.iter().flat_map(|pod| &pod.request.claims).chain(claims.iter().map(|claim| &claim.key));
    let most = node.offer.labels.get(storage::DISKS_MAX).and_then(|most| most.parse::<usize>().ok());
    most.is_none_or(|most| BTreeSet::from_iter(all).len() <= most)
}

/// What goes with the binding of a pod for those of its claims that waited for it; it holds only while all are as they were seen.
pub fn bind(claims: &[Claim<'_>], cluster: &Cluster, node: usize) -> Command {
    let mut all = Command::default();
    for (claim, offer) in claims.iter().zip(choose(claims, cluster, node).unwrap_or_default()) {
        all.expects.push(Expect::revision(claim.key.clone(), claim.present.revision));
        let more = match offer {
            Some(offer) => offer.take(&claim.object).filter(|_| !claim.is_bound),
            None => {
                let mut object = claim.object.clone();
                json::set_entry(
                    &mut object,
                    "metadata.annotations",
                    SELECTED_NODE,
                    cluster.nodes[node].name.as_str().into(),
                );
                emit::update(&claim.key, claim.present, &object)
            }
        };
        all = emit::told(all, more);
    }
    all
}
