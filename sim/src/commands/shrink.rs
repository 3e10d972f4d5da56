//! Command `shrink`: reduces a failing plan to the faults that it needs, first in halves, then one by one.

use super::{child, picture, print};
use crate::plan::Plan;
use crate::run::{Options, run_plan};
use anyhow::{Result, bail};
use multibeam_model::mutations::Mutation;
use multibeam_node::config::LogFilter;
use std::path::Path;

/// Prints the smallest plan that violates the same guarantee, and draws its run.
pub(super) fn shrink(
    mut plan: Plan,
    mutation: Option<Mutation>,
    log: &LogFilter,
    svg: Option<&Path>,
) -> Result<bool> {
    let Some(oracle) = oracle_of(&plan, mutation) else {
        bail!("seed {} does not fail", plan.seed);
    };
    let fails = |plan: &Plan| oracle_of(plan, mutation).as_deref() == Some(oracle.as_str());
    loop {
        let before = size(&plan);
        plan = without(plan, |plan| &mut plan.faults, &fails);
        plan = without(plan, |plan| &mut plan.lasting, &fails);
        plan = without(plan, |plan| &mut plan.hostile, &fails);
        plan = without(plan, |plan| &mut plan.kernel, &fails);
        if size(&plan) == before {
            break;
        }
    }
    let options = Options { mutation, keep_trace: false, keep_timeline: svg.is_some(), log: Some(log) };
    let outcome = run_plan(&plan, options);
    for line in outcome.log.iter().chain(outcome.failures.iter().map(|failure| &failure.detail)) {
        eprintln!("{line}");
    }
    eprintln!(
        "{oracle} with {} faults, {} hostile clients, {} kernel faults",
        plan.faults.len() + plan.lasting.len(),
        plan.hostile.len(),
        plan.kernel.len()
    );
    print(&plan)?;
    picture::write(&outcome, svg)?;
    Ok(true)
}

fn size(plan: &Plan) -> usize {
    plan.faults.len() + plan.lasting.len() + plan.hostile.len() + plan.kernel.len()
}

fn oracle_of(plan: &Plan, mutation: Option<Mutation>) -> Option<String> {
    let outcome = child::outcome(plan, mutation);
    outcome.failures.into_iter().map(|failure| failure.oracle).next()
}

/// Removes ever smaller chunks of a list while the plan still fails.
fn without<T: Clone>(
    mut plan: Plan,
    list: fn(&mut Plan) -> &mut Vec<T>,
    fails: &impl Fn(&Plan) -> bool,
) -> Plan {
    let mut chunk = list(&mut plan).len();
    while chunk > 0 {
        let mut at = 0;
        while at < list(&mut plan).len() {
            let mut smaller = plan.clone();
            let items = list(&mut smaller);
            let end = items.len().min(at + chunk);
            items.drain(at..end);
            if fails(&smaller) {
                plan = smaller;
            } else {
                at += chunk;
            }
        }
        chunk /= 2;
    }
    plan
}
