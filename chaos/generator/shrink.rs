//! Reduces a failing run to a short one that still fails.

use anyhow::Result;

use super::{Action, Plan, Step};

/// Returns a part of `items` that still fails. It removes halves first and single items last.
pub(crate) async fn minimize<T: Clone>(
    mut items: Vec<T>,
    mut fails: impl AsyncFnMut(Vec<T>) -> Result<bool>,
) -> Result<Vec<T>> {
    let mut size = items.len();
    loop {
        size = size.div_ceil(2);
        let mut at = 0;
        while at < items.len() {
            let mut fewer = items.clone();
            fewer.drain(at..(at + size).min(items.len()));
            if fails(fewer.clone()).await? {
                items = fewer;
            } else {
                at += size;
            }
        }
        if size <= 1 {
            return Ok(items);
        }
    }
}

/// Drops steps and applications of a failing plan, and shortens the remaining steps. The machines stay the same.
/// `fails` runs a plan, and returns whether it fails in the same way.
///
/// # Errors
/// Passes on the first error of `fails`.
pub async fn shrink(mut plan: Plan, mut fails: impl AsyncFnMut(Plan) -> Result<bool>) -> Result<Plan> {
    let steps = minimize(plan.steps.clone(), async |steps| fails(Plan { steps, ..plan.clone() }).await).await?;
    plan.steps = steps;

    let applications = minimize(plan.applications.clone(), async |applications| {
        let candidate = Plan { applications, ..plan.clone() };
        if candidate.is_valid() { fails(candidate).await } else { Ok(false) }
    })
    .await?;
    plan.applications = applications;

    let reductions: [fn(&mut Step); 3] =
        [repeat_less, |step| step.seconds = step.seconds.div_ceil(2), |step| step.at = 0];
    for index in 0..plan.steps.len() {
        for reduce in reductions {
            loop {
                let mut candidate = plan.clone();
                reduce(&mut candidate.steps[index]);
                if candidate == plan || !fails(candidate.clone()).await? {
                    break;
                }
                plan = candidate;
            }
        }
    }
    Ok(plan)
}

fn repeat_less(step: &mut Step) {
    if let Action::Fault { times, .. } = &mut step.action
        && *times > 1
    {
        *times -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_what_the_failure_needs_remains() {
        let mut plan = Plan::fixed("local-data").expect("it exists");
        plan.steps.extend(Plan::fixed("flapping-node").expect("it exists").steps);
        let flaps = |step: &Step| step.seconds >= 8 && matches!(step.action, Action::Fault { times: 3.., .. });
        let shrunk =
            shrink(plan, async |plan: Plan| Ok(plan.application("files").is_some() && plan.steps.iter().any(flaps)));
        let shrunk = shrunk.await.expect("no run has an error");

        assert_eq!(shrunk.applications.len(), 1);
        let steps = Vec::from_iter(shrunk.steps.iter().map(Step::to_string));
        assert_eq!(steps, ["at 0 s: Cut of n1 for 8 s, 3 times, 15 s apart"]);
    }
}
