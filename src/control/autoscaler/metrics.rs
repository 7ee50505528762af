//! How many replicas one metric asks for, by Kubernetes' algorithm: in proportion to how far it is from its target, with pods of
//! which nothing is known counted against the change.

use std::collections::BTreeMap;
use std::sync::Arc;

use objects::quantity::{self, Quantity};
use objects::selector::LabelSelector;
use serde_json::{Value, json};
use state::{Key, Record, State};

use super::Samples;
use crate::traffic::{self, Flow};
use crate::{emit, json, network, record};

/// A sample of processor time may be that of a pod's start for so long after it got ready.
const WARM_UP_MS: i64 = 15_000;

/// What an autoscaler scales.
pub struct Target<'a> {
    pub root: &'a State,
    pub namespace: &'a str,
    pub replicas: i64,
    /// The active ones.
    pub pods: Vec<(&'a Key, &'a Arc<Record>)>,
    /// Below and above the target, as parts of it.
    pub tolerances: [f64; 2],
    pub samples: &'a Samples,
    pub now_ms: i64,
}

pub struct Reading {
    pub replicas: i64,
    /// An item of `status.currentMetrics`.
    pub status: Value,
    pub name: String,
}

/// One pod's part, in thousandths.
struct Share {
    used: Option<f64>,
    /// What it would use at the target.
    aim: f64,
    /// What it is taken to use where that is not known and pods would go.
    assumed: f64,
    starts: bool,
}

fn amount(milli: f64) -> String {
    Quantity::from_milli(milli.round() as i128).to_string()
}

fn milli(value: &Value) -> Option<f64> {
    value.as_str().map(|text| quantity::milli(text) as f64).filter(|milli| *milli > 0.0)
}

impl Target<'_> {
    /// # Errors
    /// Why the metric cannot be had.
    pub fn read(&self, metric: &Value) -> Result<Reading, String> {
        type Read<'a> = fn(&Target<'a>, &Value) -> Result<(i64, Value), String>;
        let (field, read): (_, Read<'_>) = match json::text(metric, "type") {
            "Resource" => ("resource", Self::of_resource),
            "ContainerResource" => ("containerResource", Self::of_resource),
            "Pods" => ("pods", Self::of_pods),
            "Object" => ("object", Self::of_whole),
            _ => ("external", Self::of_whole),
        };
        let (replicas, current) = read(self, &metric[field])?;
        let mut status = metric.clone();
        (status[field]["target"], status[field]["current"]) = (Value::Null, current);
        Ok(Reading {
            replicas,
            status,
            name: [json::text(&metric[field], "name"), json::text(&metric[field], "metric.name")].concat(),
        })
    }

    fn is_near(&self, ratio: f64) -> bool {
        (1.0 - self.tolerances[0]..=1.0 + self.tolerances[1]).contains(&ratio)
    }

    fn of_resource(&self, source: &Value) -> Result<(i64, Value), String> {
        let (resource, percent) = (json::text(source, "name"), source["target"]["averageUtilization"].as_f64());
        let at =
            ["cpu", "memory"].iter().position(|known| *known == resource).ok_or("only cpu and memory are measured")?;
        let is_meant = |name: &str| source["container"].as_str().is_none_or(|meant| meant == name);
        let shares = self.pods.iter().map(|(key, pod)| {
            let used = self.samples.usage.get(&pod.header.uid).into_iter().flatten().filter(|(name, _)| is_meant(name));
            let whole = match percent {
                Some(_) => requested(&record::parse(pod), resource, is_meant).map_err(|name| {
                    format!("missing request for {resource} in container {name} of Pod {}", key.name)
                })?,
                None => milli(&source["target"]["averageValue"]).ok_or("its target is no amount")?,
            };
            let aim = whole * percent.unwrap_or(100.0) / 100.0;
            let is_young = pod.header.creation_ms + 300_000 > self.now_ms;
            let is_cold =
                is_young && (!emit::is_ready(pod) || emit::number(pod, "ready-since") + WARM_UP_MS > self.now_ms);
            let starts = emit::field(pod, "status.phase") == "Pending" || (resource == "cpu" && is_cold);
            Ok(Share {
                used: used.map(|(_, used)| used[at]).reduce(|a, b| a + b),
                aim,
                assumed: aim.max(whole),
                starts,
            })
        });
        let (replicas, ratio, average) = self.per_pod(&shares.collect::<Result<Vec<_>, String>>()?)?;
        let average =
            if resource == "cpu" { amount(average) } else { Quantity::from_bytes((average / 1e3) as i128).to_string() };
        Ok((
            replicas,
            json!({"averageValue": average, "averageUtilization": percent.map(|percent| (ratio * percent) as i32)}),
        ))
    }

    /// Replicas, and the ratio to the target and the average of those that were measured.
    fn per_pod(&self, shares: &[Share]) -> Result<(i64, f64, f64), String> {
        let sum = |used: &dyn Fn(&Share) -> Option<f64>| {
            let counted = shares.iter().filter_map(|share| Some((used(share)?, share.aim)));
            counted.fold((0.0, 0.0, 0.0), |(all, aims, pods), (used, aim)| (all + used, aims + aim, pods + 1.0))
        };
        let (used, aim, pods) = sum(&|share| share.used.filter(|_| !share.starts));
        if aim <= 0.0 {
            return Err("no ready pod of the target has been measured".into());
        }
        let rises = used > aim;
        let (careful, careful_aim, counted) = sum(&|share| match (share.starts, rises) {
            (true, _) => rises.then_some(0.0),
            (false, true) => share.used.or(Some(0.0)),
            (false, false) => share.used.or(Some(share.assumed)),
        });
        let (ratio, wanted) = (careful / careful_aim, (careful * counted / careful_aim).ceil() as i64);
        let replicas = match rises {
            _ if self.is_near(ratio) || (ratio > 1.0) != rises => self.replicas,
            true => wanted.max(self.replicas),
            false => wanted.min(self.replicas),
        };
        Ok((replicas, used / aim, used / pods))
    }

    /// The metric's name, and the flows that its selector takes in.
    fn flows<'s>(&self, source: &'s Value) -> Result<(&'s str, Vec<&Flow>), String> {
        let (name, selector) = (json::text(source, "metric.name"), &source["metric"]["selector"]);
        if !traffic::METRICS.contains(&name) {
            return Err(format!("there is no metric {name}, only {}", traffic::METRICS.join(", ")));
        }
        let all = self.samples.traffic.as_ref().ok_or("no node has told its traffic")?.get(self.namespace);
        let selector = if selector.is_null() { LabelSelector::everything() } else { LabelSelector::of(selector) };
        if !self.root.list("", "services", Some(self.namespace)).any(|(key, _)| traffic::selects(&selector, &key.name))
        {
            return Err(format!("the selector ({selector}) takes in no Service; metrics have the one label `service`"));
        }
        let is_meant = |service: &str| {
            traffic::selects(&selector, service)
                && source["describedObject"]["name"].as_str().is_none_or(|one| one == service)
        };
        let ingresses = self.root.list(network::GROUP, "ingresses", Some(self.namespace));
        let mut served = ingresses.map(|(_, one)| record::parse(one)).filter(|one| network::serves(self.root, one));
        if [traffic::REQUESTS, traffic::LATENCY].contains(&name)
            && !served.any(|one| network::backends(&one).any(is_meant))
        {
            return Err(format!(
                "{name} is counted at hactl's Ingresses, and none leads there; {} needs none",
                traffic::CONNECTIONS
            ));
        }
        Ok((name, all.into_iter().flatten().filter(|flow| traffic::selects(&selector, &flow.service)).collect()))
    }

    fn of_pods(&self, source: &Value) -> Result<(i64, Value), String> {
        let ((name, flows), mut by_pod) = (self.flows(source)?, BTreeMap::<&str, Vec<&Flow>>::new());
        flows.into_iter().for_each(|flow| by_pod.entry(&flow.pod).or_default().push(flow));
        let aim = milli(&source["target"]["averageValue"]).ok_or("its target is no amount")?;
        let shares = self.pods.iter().map(|(key, pod)| {
            let used = traffic::measure(name, by_pod.remove(key.name.as_str()).unwrap_or_default());
            Share { used: used.map(|used| used as f64), aim, assumed: aim, starts: !emit::is_ready(pod) }
        });
        let (replicas, _, average) = self.per_pod(&Vec::from_iter(shares))?;
        Ok((replicas, json!({"averageValue": amount(average)})))
    }

    /// Of a Service, or of all that a selector takes in.
    fn of_whole(&self, source: &Value) -> Result<(i64, Value), String> {
        let (name, mut flows) = self.flows(source)?;
        if let Some(object) = source.get("describedObject") {
            let service = Key::new("", "services", self.namespace, json::text(object, "name"));
            if object["kind"] != "Service" || self.root.get(&service).is_none() {
                return Err(format!(
                    "describedObject: {} {} is no Service that is there",
                    json::text(object, "kind"),
                    service.name
                ));
            }
            flows.retain(|flow| flow.service == service.name);
        }
        let (value, replicas) = (traffic::measure(name, flows).unwrap_or(0) as f64, self.replicas as f64);
        let ready = self.pods.iter().filter(|(_, pod)| emit::is_ready(pod)).count().max(1) as f64;
        let (ratio, wanted, current) = match ["averageValue", "value"].map(|field| milli(&source["target"][field])) {
            [Some(aim), _] => {
                (value / aim / replicas, value / aim, json!({"averageValue": amount(value / replicas.max(1.0))}))
            }
            [_, Some(aim)] => (value / aim, value / aim * ready, json!({"value": amount(value)})),
            _ => return Err("its target is no amount".into()),
        };
        Ok((if self.replicas > 0 && self.is_near(ratio) { self.replicas } else { wanted.ceil() as i64 }, current))
    }
}

/// # Errors
/// The name of a container that requests none.
fn requested(pod: &Value, resource: &str, is_meant: impl Fn(&str) -> bool) -> Result<f64, String> {
    let sidecars = json::items(pod, "spec.initContainers").iter().filter(|one| one["restartPolicy"] == "Always");
    let meant =
        json::items(pod, "spec.containers").iter().chain(sidecars).filter(|one| is_meant(json::text(one, "name")));
    meant
        .map(|one| milli(&one["resources"]["requests"][resource]).ok_or_else(|| json::text(one, "name").to_owned()))
        .sum()
}
