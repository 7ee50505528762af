//! Computes a replica count from a metric of each pod: in proportion to the ratio of the metric to its target, with
//! unready and unmeasured pods counted against the change. Upstream: `replica_calculator.go`.
//!
//! **Invariant:** values are rounded where Kubernetes rounds them, because that decides at the edge of the tolerance.

use super::behavior::HpaScalingBehavior;
use super::metrics::HpaMetricError;

/// One pod's value of a metric.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum PodSample {
    /// The value, in thousandths of the metric's unit.
    Ready(i64),
    /// The pod is still starting, so its value says nothing about the load.
    Unready,
    /// The pod runs, but has not been measured.
    Missing,
}

/// One pod's contribution to a metric.
pub struct PodMetric {
    /// The pod's value.
    pub sample: PodSample,
    /// The pod's request in thousandths of the metric's unit. Only a utilization target reads it.
    pub request: i64,
}

/// The positive value that a metric should have, on average over the pods.
#[derive(Clone, Copy)]
pub enum PodTarget {
    /// A percentage of the pods' requests.
    Utilization(i64),
    /// A value in thousandths of the metric's unit.
    AverageValue(i64),
}

/// The value of a metric over some pods.
pub struct Usage {
    /// The average in thousandths of the metric's unit, rounded down.
    pub average: i128,
    /// For a utilization target, the percentage of the requests, rounded down.
    pub utilization: Option<i128>,
    /// The ratio to the target.
    ratio: f64,
    pods: usize,
}

impl PodTarget {
    /// Returns the value of an unmeasured pod when scaling down.
    fn fallback(self, pod: &PodMetric) -> i64 {
        match self {
            Self::Utilization(percent) => pod.request.saturating_mul(percent.max(100)) / 100,
            Self::AverageValue(value) => value,
        }
    }

    /// Measures the ready pods, and those for which `assume` returns a value.
    fn usage(self, pods: &[PodMetric], assume: impl Fn(&PodMetric) -> Option<i64>) -> Result<Usage, HpaMetricError> {
        let counted = Vec::from_iter(pods.iter().filter_map(|pod| match pod.sample {
            PodSample::Ready(value) => Some((value, pod.request)),
            _ => Some((assume(pod)?, pod.request)),
        }));
        let total: i128 = counted.iter().map(|(value, _)| i128::from(*value)).sum();
        let requests: i128 = counted.iter().map(|(_, request)| i128::from(*request)).sum();
        let average = total.checked_div(counted.len() as i128).ok_or(HpaMetricError::NoSamples)?;

        let (utilization, ratio) = match self {
            Self::Utilization(target) => {
                let percent = (total * 100).checked_div(requests).ok_or(HpaMetricError::ZeroRequests)?;
                (Some(percent), percent as f64 / target as f64)
            }
            Self::AverageValue(target) => (None, average as f64 / target as f64),
        };
        Ok(Usage { average, utilization, ratio, pods: counted.len() })
    }
}

/// Returns the recommended replica count for a target that has `current` replicas, and the usage of its ready pods.
///
/// # Errors
/// Fails if no pod is ready, or if the ready pods of a utilization target request nothing.
pub fn replicas(
    pods: &[PodMetric],
    target: PodTarget,
    current: i64,
    behavior: &HpaScalingBehavior,
) -> Result<(i64, Usage), HpaMetricError> {
    let measured = target.usage(pods, |_| None)?;
    let scales_up = measured.ratio > 1.0;
    let adjusted = target.usage(pods, |pod| match pod.sample {
        _ if scales_up => Some(0),
        PodSample::Missing if measured.ratio < 1.0 => Some(target.fallback(pod)),
        _ => None,
    })?;
    if behavior.is_within_tolerance(adjusted.ratio) || (adjusted.ratio > 1.0) != scales_up {
        return Ok((current, measured));
    }

    let mut desired = (adjusted.ratio * adjusted.pods as f64).ceil() as i64;
    // Assumed values never reverse the direction.
    if adjusted.pods > measured.pods {
        desired = if scales_up { desired.max(current) } else { desired.min(current) };
    }
    Ok((desired, measured))
}
