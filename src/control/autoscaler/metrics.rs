//! Computes the replica count that one metric recommends, with Kubernetes' algorithm: in proportion to the ratio of the
//! metric to its target, with pods that have no sample counted against the change.

use std::collections::BTreeMap;
use std::sync::Arc;

use objects::quantity::{self, Quantity};
use objects::selector::LabelSelector;
use serde_json::{Value, json};
use state::{Key, Record, State};

use super::AutoscalerSamples;
use crate::network;
use crate::network::traffic::{self, TrafficFlow};
use crate::object::{emit, json, record};

/// Time after a pod becomes ready, in milliseconds, during which its CPU samples may still reflect start-up.
const WARM_UP_MS: i64 = 15_000;

/// The workload that an autoscaler scales, with the samples needed to evaluate its metrics.
pub struct ScaleTarget<'a> {
    /// The cluster state in which the autoscaler is reconciled.
    pub state: &'a State,
    /// Namespace of the autoscaler and its target.
    pub namespace: &'a str,
    /// The current `spec.replicas` of the scale target.
    pub replicas: i64,
    /// The target's pods that are neither finished nor terminating.
    pub pods: Vec<(&'a Key, &'a Arc<Record>)>,
    /// Tolerances for scaling down and up, as fractions of the metric's target value.
    pub tolerances: [f64; 2],
    /// The latest resource usage and traffic samples.
    pub samples: &'a AutoscalerSamples,
    /// The current time in milliseconds since the Unix epoch.
    pub now_ms: i64,
}

/// The result of evaluating one metric of an autoscaler.
pub struct MetricRecommendation {
    /// The replica count that the metric recommends.
    pub replicas: i64,
    /// The metric's entry for the autoscaler's `status.currentMetrics`.
    pub status: Value,
    /// Name of the resource or metric, for messages.
    pub name: String,
}

/// One pod's contribution to an autoscaler metric, in thousandths of the metric's unit.
struct PodMetricSample {
    used: Option<f64>,
    /// The pod's usage if it were exactly at the target.
    target: f64,
    /// The usage to assume for a pod without a sample when scaling down.
    assumed: f64,
    is_starting: bool,
}

fn amount(milli: f64) -> String {
    Quantity::from_milli(milli.round() as i128).to_string()
}

fn milli(value: &Value) -> Option<f64> {
    value.as_str().map(|text| quantity::milli(text) as f64).filter(|milli| *milli > 0.0)
}

impl ScaleTarget<'_> {
    /// Evaluates one entry of `spec.metrics`.
    ///
    /// # Errors
    /// Returns the reason why the metric is unavailable.
    pub fn evaluate(&self, metric: &Value) -> Result<MetricRecommendation, String> {
        type MetricEvaluator<'a> = fn(&ScaleTarget<'a>, &Value) -> Result<(i64, Value), String>;
        let (field, read): (_, MetricEvaluator<'_>) = match json::text(metric, "type") {
            "Resource" => ("resource", Self::evaluate_resource),
            "ContainerResource" => ("containerResource", Self::evaluate_resource),
            "Pods" => ("pods", Self::evaluate_pods),
            "Object" => ("object", Self::evaluate_aggregate),
            _ => ("external", Self::evaluate_aggregate),
        };
        let (replicas, current) = read(self, &metric[field])?;
        let mut status = metric.clone();
        (status[field]["target"], status[field]["current"]) = (Value::Null, current);
        Ok(MetricRecommendation {
            replicas,
            status,
            name: [json::text(&metric[field], "name"), json::text(&metric[field], "metric.name")].concat(),
        })
    }

    fn is_within_tolerance(&self, ratio: f64) -> bool {
        (1.0 - self.tolerances[0]..=1.0 + self.tolerances[1]).contains(&ratio)
    }

    fn evaluate_resource(&self, source: &Value) -> Result<(i64, Value), String> {
        let (resource, percent) = (json::text(source, "name"), source["target"]["averageUtilization"].as_f64());
        let at =
            ["cpu", "memory"].iter().position(|known| *known == resource).ok_or("only cpu and memory are measured")?;
        let is_included = |name: &str| source["container"].as_str().is_none_or(|meant| meant == name);
        let shares = self.pods.iter().map(|(key, pod)| {
            let used =
                self.samples.usage.get(&pod.header.uid).into_iter().flatten().filter(|(name, _)| is_included(name));
            let whole = match percent {
                Some(_) => requested(&record::parse(pod), resource, is_included).map_err(|name| {
                    format!("missing request for {resource} in container {name} of Pod {}", key.name)
                })?,
                None => milli(&source["target"]["averageValue"]).ok_or("its target is not a positive quantity")?,
            };
            let target_value = whole * percent.unwrap_or(100.0) / 100.0;
            let is_young = pod.header.creation_ms + 300_000 > self.now_ms;
            let is_cold =
                is_young && (!emit::is_ready(pod) || emit::number(pod, "ready-since") + WARM_UP_MS > self.now_ms);
            let is_starting = emit::field(pod, "status.phase") == "Pending" || (resource == "cpu" && is_cold);
            Ok(PodMetricSample {
                used: used.map(|(_, used)| used[at]).reduce(|a, b| a + b),
                target: target_value,
                assumed: target_value.max(whole),
                is_starting,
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

    /// Returns the recommended replica count, and the usage-to-target ratio and average usage of the measured pods.
    fn per_pod(&self, shares: &[PodMetricSample]) -> Result<(i64, f64, f64), String> {
        let sum = |used: &dyn Fn(&PodMetricSample) -> Option<f64>| {
            let counted = shares.iter().filter_map(|share| Some((used(share)?, share.target)));
            counted.fold((0.0, 0.0, 0.0), |(all, aims, pods), (used, target_value)| {
                (all + used, aims + target_value, pods + 1.0)
            })
        };
        let (used, target_value, pods) = sum(&|share| share.used.filter(|_| !share.is_starting));
        if target_value <= 0.0 {
            return Err("no ready pod of the target has been measured".into());
        }
        let scales_up = used > target_value;
        let (adjusted, adjusted_target, counted) = sum(&|share| match (share.is_starting, scales_up) {
            (true, _) => scales_up.then_some(0.0),
            (false, true) => share.used.or(Some(0.0)),
            (false, false) => share.used.or(Some(share.assumed)),
        });
        let (ratio, desired) = (adjusted / adjusted_target, (adjusted * counted / adjusted_target).ceil() as i64);
        let replicas = match scales_up {
            _ if self.is_within_tolerance(ratio) || (ratio > 1.0) != scales_up => self.replicas,
            true => desired.max(self.replicas),
            false => desired.min(self.replicas),
        };
        Ok((replicas, used / target_value, used / pods))
    }

    /// Returns a traffic metric's name and the flows that match its selector.
    fn flows<'s>(&self, source: &'s Value) -> Result<(&'s str, Vec<&TrafficFlow>), String> {
        let (name, selector) = (json::text(source, "metric.name"), &source["metric"]["selector"]);
        if !traffic::METRICS.contains(&name) {
            return Err(format!("there is no metric {name}, only {}", traffic::METRICS.join(", ")));
        }
        let all = self.samples.traffic.as_ref().ok_or("no node has reported traffic metrics")?.get(self.namespace);
        let selector =
            if selector.is_null() { LabelSelector::everything() } else { LabelSelector::from_stored(selector) };
        if !self.state.list("", "services", Some(self.namespace)).any(|(key, _)| traffic::selects(&selector, &key.name))
        {
            return Err(format!("the selector ({selector}) matches no Service; metrics have the one label `service`"));
        }
        let is_included = |service: &str| {
            traffic::selects(&selector, service)
                && source["describedObject"]["name"].as_str().is_none_or(|one| one == service)
        };
        let ingresses = self.state.list(network::GROUP, "ingresses", Some(self.namespace));
        let mut served =
            ingresses.map(|(_, one)| record::parse(one)).filter(|one| network::is_builtin_ingress(self.state, one));
        if [traffic::REQUESTS, traffic::LATENCY].contains(&name)
            && !served.any(|one| network::ingress_backends(&one).any(is_included))
        {
            return Err(format!(
                "{name} is counted at hactl's Ingresses, and none routes to the Service; {} needs none",
                traffic::CONNECTIONS
            ));
        }
        Ok((name, all.into_iter().flatten().filter(|flow| traffic::selects(&selector, &flow.service)).collect()))
    }

    fn evaluate_pods(&self, source: &Value) -> Result<(i64, Value), String> {
        let ((name, flows), mut by_pod) = (self.flows(source)?, BTreeMap::<&str, Vec<&TrafficFlow>>::new());
        flows.into_iter().for_each(|flow| by_pod.entry(&flow.pod).or_default().push(flow));
        let target_value = milli(&source["target"]["averageValue"]).ok_or("its target is not a positive quantity")?;
        let shares = self.pods.iter().map(|(key, pod)| {
            let used = traffic::measure(name, by_pod.remove(key.name.as_str()).unwrap_or_default());
            PodMetricSample {
                used: used.map(|used| used as f64),
                target: target_value,
                assumed: target_value,
                is_starting: !emit::is_ready(pod),
            }
        });
        let (replicas, _, average) = self.per_pod(&Vec::from_iter(shares))?;
        Ok((replicas, json!({"averageValue": amount(average)})))
    }

    /// Evaluates an Object or External metric: the traffic of one Service, or of all that match the selector.
    fn evaluate_aggregate(&self, source: &Value) -> Result<(i64, Value), String> {
        let (name, mut flows) = self.flows(source)?;
        if let Some(object) = source.get("describedObject") {
            let service = Key::new("", "services", self.namespace, json::text(object, "name"));
            if object["kind"] != "Service" || self.state.get(&service).is_none() {
                return Err(format!(
                    "describedObject: {} {} is not an existing Service",
                    json::text(object, "kind"),
                    service.name
                ));
            }
            flows.retain(|flow| flow.service == service.name);
        }
        let (value, replicas) = (traffic::measure(name, flows).unwrap_or(0) as f64, self.replicas as f64);
        let ready = self.pods.iter().filter(|(_, pod)| emit::is_ready(pod)).count().max(1) as f64;
        let (ratio, desired, current) = match ["averageValue", "value"].map(|field| milli(&source["target"][field])) {
            [Some(target_value), _] => (
                value / target_value / replicas,
                value / target_value,
                json!({"averageValue": amount(value / replicas.max(1.0))}),
            ),
            [_, Some(target_value)] => {
                (value / target_value, value / target_value * ready, json!({"value": amount(value)}))
            }
            _ => return Err("its target is not a positive quantity".into()),
        };
        Ok((
            if self.replicas > 0 && self.is_within_tolerance(ratio) { self.replicas } else { desired.ceil() as i64 },
            current,
        ))
    }
}

/// Sums the requests for a resource over a pod's included containers and sidecars.
///
/// # Errors
/// Returns the name of a container that has no such request.
fn requested(pod: &Value, resource: &str, is_included: impl Fn(&str) -> bool) -> Result<f64, String> {
    let sidecars = json::items(pod, "spec.initContainers").iter().filter(|one| one["restartPolicy"] == "Always");
    let meant =
        json::items(pod, "spec.containers").iter().chain(sidecars).filter(|one| is_included(json::text(one, "name")));
    meant
        .map(|one| milli(&one["resources"]["requests"][resource]).ok_or_else(|| json::text(one, "name").to_owned()))
        .sum()
}
