//! HorizontalPodAutoscalers, on what kubelets measure and proxies count.
//!
//! No row of `controllers::ALL`: samples are not in the state, and what was wished lately is kept in memory. A fresh autoscaler
//! decides the same, only later.
//!
//! **Invariant:** while any of its metrics is missing, nothing is scaled down.

mod behavior;
mod metrics;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use objects::selector::LabelSelector;
use objects::{Kinds, quantity};
use serde_json::Value;
use state::{Command, Key, Record, State};

use crate::json::Condition;
use crate::traffic::Flow;
use crate::{Context, emit, json, record};
use behavior::Past;
use metrics::Target;

pub const AUTOSCALERS: (&str, &str) = ("autoscaling", "horizontalpodautoscalers");
const COMPONENT: &str = "horizontal-pod-autoscaler";
/// A status in which only the figures are new is written no oftener.
const FIGURES_EVERY_MS: i64 = 15_000;
const TOLERANCE: f64 = 0.1;
/// The number of metrics that an autoscaler may have. Each one costs a look at every pod of the target.
const METRICS_MAX: usize = 64;

#[derive(Debug, Default)]
pub struct Samples {
    /// By the pod's uid, of each container: thousandths of a core, and of a byte.
    pub usage: BTreeMap<String, Vec<(String, [f64; 2])>>,
    /// By namespace; `None`: no proxy has told.
    pub traffic: Option<BTreeMap<String, Vec<Flow>>>,
}

/// By the uid of each object, with when its status was written.
#[derive(Debug, Default)]
pub struct Autoscaler(BTreeMap<String, (Option<Past>, i64)>);

/// One look at one of them.
struct Look<'a> {
    root: &'a State,
    namespace: &'a str,
    object: Value,
    cx: &'a mut Context,
    /// What is written together with its status.
    beside: Vec<Option<Command>>,
}

impl Autoscaler {
    /// Forgets those that are gone.
    pub fn tidy(&mut self, root: &State) {
        self.0.retain(|uid, _| root.by_uid(uid).is_some());
    }

    /// The new size of its target together with its status, where either is news.
    pub fn plan(&mut self, root: &State, key: &Key, samples: &Samples, cx: &mut Context) -> Option<Command> {
        let present = root.get(key).filter(|present| present.header.deletion_ms == 0)?;
        let (past, written_ms) = self.0.entry(present.header.uid.clone()).or_default();
        let mut look = Look { root, namespace: &key.namespace, object: record::parse(present), cx, beside: Vec::new() };
        let gist = |object: &Value| {
            ["currentReplicas", "desiredReplicas", "conditions"].map(|field| object["status"][field].clone())
        };
        let before = gist(&look.object);
        look.scale(past, samples);
        let is_fresh = (0..FIGURES_EVERY_MS).contains(&(look.cx.now_ms() - *written_ms));
        if is_fresh && look.beside.is_empty() && before == gist(&look.object) {
            return None;
        }
        *written_ms = look.cx.now_ms();
        let all = look.beside.into_iter().chain([emit::update(key, present, &look.object)]);
        Some(all.fold(Command::default(), emit::told)).filter(|command| !command.ops.is_empty())
    }
}

impl<'a> Look<'a> {
    fn set(&mut self, kind: &str, holds: bool, reason: &str, message: &str) {
        let condition = Condition { kind, status: if holds { "True" } else { "False" }, reason, message };
        if json::set_condition(&mut self.object, &condition, "", &self.cx.time()) && reason.starts_with("Failed") {
            self.beside.push(emit::warn_once(self.root, &self.object, (COMPONENT, reason), message, self.cx));
        }
    }

    fn target(&self) -> Result<(Key, &'a Record, &'static objects::Kind), String> {
        let [kind, name] = ["kind", "name"].map(|field| json::text(&self.object["spec"]["scaleTargetRef"], field));
        let found = Kinds::builtin()
            .all()
            .find(|known| known.scale && known.kind == kind)
            .ok_or_else(|| format!("a {kind} cannot be scaled"))?;
        let key = record::key(found, self.namespace, name);
        let present = self.root.get(&key).ok_or_else(|| format!("{} {name:?} not found", found.qualified_plural()))?;
        let all = self.root.list(AUTOSCALERS.0, AUTOSCALERS.1, Some(self.namespace));
        let target = format!("{kind}/{name}");
        match Vec::from_iter(
            all.filter(|(_, one)| emit::field(one, "target") == target).map(|(key, _)| key.name.as_str()),
        ) {
            rivals if rivals.len() > 1 => {
                Err(format!("the autoscalers {} have the same target; keep one", rivals.join(", ")))
            }
            _ => Ok((key, present, found)),
        }
    }

    fn scale(&mut self, past: &mut Option<Past>, samples: &Samples) {
        let (key, present, kind) = match self.target() {
            Ok(found) => found,
            Err(why) => return self.set("AbleToScale", false, "FailedGetScale", &why),
        };
        let (mut scaled, spec, now_ms) = (record::parse(present), self.object["spec"].clone(), self.cx.now_ms());
        let replicas = json::count(&scaled, "spec.replicas");
        let selector = LabelSelector::parse(json::text(&kind.scale(&scaled), "status.selector"))
            .unwrap_or_else(|_| LabelSelector::nothing());
        let mut pods = emit::selected(self.root, ("", "pods"), self.namespace, &selector);
        pods.retain(|(_, pod)| emit::is_active(pod));
        let tolerances = ["scaleDown", "scaleUp"].map(|way| {
            spec["behavior"][way]["tolerance"].as_str().map_or(TOLERANCE, |text| quantity::milli(text) as f64 / 1e3)
        });
        let target = Target { root: self.root, namespace: self.namespace, replicas, pods, tolerances, samples, now_ms };
        let past = past
            .get_or_insert_with(|| Past::new(replicas, json::time_ms(&self.object, "status.lastScaleTime"), now_ms));
        let (desired, why) = if replicas == 0 && spec["minReplicas"] != 0 {
            self.set(
                "ScalingActive",
                false,
                "ScalingDisabled",
                "scaling is disabled since the replica count of the target is zero",
            );
            (0, String::new())
        } else {
            let (wish, why) = self.wish(&spec, &target);
            (self.temper(&spec, past, replicas, wish), why)
        };
        json::set_count(&mut self.object, "status.currentReplicas", replicas);
        json::set(&mut self.object, "status.desiredReplicas", desired.into());
        if desired != replicas {
            past.changed(replicas, now_ms);
            json::set(&mut self.object, "status.lastScaleTime", self.cx.time().into());
            scaled["spec"]["replicas"] = desired.into();
            let said = emit::tell(
                self.root,
                &self.object,
                (COMPONENT, "SuccessfulRescale"),
                &format!("New size: {desired}; reason: {why}"),
                self.cx,
            );
            self.beside.extend([emit::update_spec(&key, present, &mut scaled), said]);
        }
    }

    /// The most that any metric asks for, and why.
    fn wish(&mut self, spec: &Value, target: &Target<'_>) -> (i64, String) {
        if json::items(spec, "metrics").len() > METRICS_MAX {
            let why = format!("the replicas are kept: spec.metrics has more than the limit of {METRICS_MAX} items");
            self.set("ScalingActive", false, "FailedComputeMetricsReplicas", &why);
            return (target.replicas, "minReplicas and maxReplicas".to_owned());
        }
        let readings = Vec::from_iter(json::items(spec, "metrics").iter().map(|metric| (metric, target.read(metric))));
        let statuses = readings.iter().map(|(_, read)| {
            read.as_ref().map_or_else(|_| serde_json::json!({"type": ""}), |read| read.status.clone())
        });
        json::set(&mut self.object, "status.currentMetrics", statuses.collect());
        let most = readings.iter().filter_map(|(_, read)| read.as_ref().ok()).max_by_key(|read| read.replicas);
        let failed =
            readings.iter().find_map(|(metric, read)| Some((json::text(metric, "type"), read.as_ref().err()?)));
        let bounds = "minReplicas and maxReplicas".to_owned();
        let Some(most) = most.filter(|most| failed.is_none() || most.replicas > target.replicas) else {
            let (kind, why) = failed.unwrap_or(("", &bounds));
            self.set(
                "ScalingActive",
                false,
                &format!("FailedGet{kind}Metric"),
                &format!("the replicas are kept: {why}"),
            );
            return (target.replicas, bounds);
        };
        self.set("ScalingActive", true, "ValidMetricFound", &format!("the replicas follow {}", most.name));
        let is_within =
            (json::count(spec, "minReplicas")..=json::count(spec, "maxReplicas")).contains(&target.replicas);
        let why = format!("{} {} target", most.name, if most.replicas > target.replicas { "above" } else { "below" });
        (most.replicas.min(i32::MAX.into()), if is_within { why } else { bounds })
    }

    /// What windows, policies and bounds leave of the wish.
    fn temper(&mut self, spec: &Value, past: &mut Past, replicas: i64, wish: i64) -> i64 {
        use std::cmp::Ordering::{Equal, Greater, Less};
        let stable = past.stabilize(&spec["behavior"], replicas, wish, self.cx.now_ms());
        let allowed = past.limit(&spec["behavior"], replicas, stable, self.cx.now_ms());
        let desired = allowed.max(json::count(spec, "minReplicas")).min(json::count(spec, "maxReplicas"));
        let (reason, message) = match stable.cmp(&wish) {
            Equal => ("ReadyForNewScale", "no recent recommendation holds the present one back"),
            Greater => ("ScaleDownStabilized", "recent recommendations were higher, applying the highest of them"),
            Less => ("ScaleUpStabilized", "recent recommendations were lower, applying the lowest of them"),
        };
        self.set("AbleToScale", true, reason, message);
        let (reason, message) = match (desired.cmp(&allowed), allowed.cmp(&stable)) {
            (Less, _) => ("TooManyReplicas", "is more than the maximum replica count"),
            (Greater, _) => ("TooFewReplicas", "is less than the minimum replica count"),
            (_, Less) => ("ScaleUpLimit", "is increasing faster than the maximum scale rate"),
            (_, Greater) => ("ScaleDownLimit", "is decreasing faster than the maximum scale rate"),
            _ => ("DesiredWithinRange", "is within the acceptable range"),
        };
        self.set("ScalingLimited", desired != stable, reason, &format!("the desired replica count {message}"));
        desired
    }
}
