//! Finds the sites whose Services lose all endpoints. The diagnosis tells which hosts lead to which Services.

use std::collections::{BTreeMap, BTreeSet};

use problem::Code;
use state::resource::SERVICES;
use state::{Key, State};

use super::{ServicePrediction, SitePrediction};
use crate::diagnosis::{self, Entry, Observations};

/// Returns the sites that lead to one of the `lost` Services, the worst first. Adds a note if some were not checked.
pub fn affected(state: &State, lost: &[ServicePrediction], notes: &mut Vec<String>) -> Vec<SitePrediction> {
    if lost.is_empty() {
        return Vec::new();
    }

    // The targets of an entry depend neither on the time nor on observations.
    let entries = diagnosis::diagnose(state, &Observations::default(), 0);
    if entries.iter().filter_map(|entry| entry.cause.as_ref()).any(|cause| cause.problem.code == Code::NotDiagnosed) {
        notes.push("Sites may be missing, because some objects are unreadable or too many to check.".to_owned());
    }

    let key = |service: &ServicePrediction| SERVICES.key(&service.namespace, &service.name);
    let recovery = BTreeMap::from_iter(lost.iter().map(|service| (key(service), service.recovers)));
    let mut sites = Vec::from_iter(entries.iter().flat_map(|entry| predict(entry, &recovery)));
    sites.sort_by_cached_key(|site| (site.recovers, site.partial, site.hosts.clone(), site.subject.clone()));
    sites
}

/// Returns the affected sites of one object. `recovery` tells for each lost Service whether it recovers.
fn predict(entry: &Entry, recovery: &BTreeMap<Key, bool>) -> Vec<SitePrediction> {
    let mut backends = BTreeMap::<&[String], BTreeSet<&Key>>::new();
    for target in &entry.targets {
        backends.entry(target.hosts.as_slice()).or_default().insert(&target.service);
    }

    let mut sites = Vec::new();
    for (hosts, services) in backends {
        let lost = Vec::from_iter(services.iter().filter_map(|service| recovery.get_key_value(*service)));
        if lost.is_empty() {
            continue;
        }
        let recovers = lost.iter().all(|(_, recovers)| **recovers);
        let worst = Vec::from_iter(lost.iter().filter(|(_, own)| **own == recovers).map(|(key, _)| *key));
        sites.push(SitePrediction {
            hosts: hosts.to_vec(),
            subject: diagnosis::subject_of(&Key::new("", &entry.resource, &entry.namespace, &entry.name)),
            services: worst.iter().map(|key| format!("{}/{}", key.namespace, key.name)).collect(),
            partial: worst.len() < services.len(),
            recovers,
        });
    }
    sites
}
