//! A change of the classes that is running: follows it to its end, and cancels it for `multibeam classes
//! cancel`.

use crate::admin_client::{AdminArgs, ask};
use crate::load::Stopwatch;
use crate::output::print_result;
use crate::run_client;
use crate::stop::Stopper;
use crate::terminal::note;
use anyhow::{Result, anyhow, bail};
use clap::Args;
use indicatif::HumanBytes;
use multibeam_model::class::PlanId;
use multibeam_node::control::{ClassChange, ClassChangeState, ClassesError};
use multibeam_node::http::types::{CancelClassChangeRequest, ClassChangeRequest};
use std::time::Duration;

const EXAMPLES: &str = "No message is lost, because the former classes apply until a change is complete.

Examples:
  multibeam classes cancel
  multibeam classes cancel --admin 127.0.0.1:7490";

/// Interval at which the node is asked for the progress.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The least time between two lines of progress.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// For this long the node may fail to answer, which is enough for its restart.
const SILENCE_MAX: Duration = Duration::from_secs(30);

const HOW_TO_CONTINUE: &str =
    "apply the same file again to wait for it, or end it with 'multibeam classes cancel'";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct CancelArgs {
    #[command(flatten)]
    admin: AdminArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn cancel(args: &CancelArgs) -> Result<()> {
    let change = ask(&args.admin, &CancelClassChangeRequest {})?.decode()?;
    if change.state == ClassChangeState::Switched {
        bail!("the change was complete before it could be cancelled, so the new classes apply");
    }
    print_result(&change, args.json, || match change.plan {
        Some(_) => "cancelled; all topics stay in their partitions\n".to_owned(),
        None => "no change of the classes is running\n".to_owned(),
    });
    Ok(())
}

/// Waits until the switch of a plan, for at most `within`. Unless `is_quiet`, it prints the progress to
/// standard error.
pub(crate) fn await_switch(
    admin: &AdminArgs,
    plan: PlanId,
    within: Option<Duration>,
    is_quiet: bool,
) -> Result<()> {
    run_client(async {
        let mut stopper = Stopper::new(within)?;
        tokio::select! {
            biased;
            stop = stopper.stopped() => Err(anyhow!("{stop}, but the change continues; {HOW_TO_CONTINUE}")),
            switched = follow(admin, plan, is_quiet) => switched,
        }
    })
}

/// The error for a node that stops answering once it has been asked for a change.
pub(super) fn lost_contact(admin: &AdminArgs) -> anyhow::Error {
    anyhow!(
        "{} has stopped answering, but a change that has begun continues; with --admin IP:PORT of a running \
         node, {HOW_TO_CONTINUE}",
        admin.address()
    )
}

async fn follow(admin: &AdminArgs, plan: PlanId, is_quiet: bool) -> Result<()> {
    let mut since_answer = Stopwatch::start();
    let mut since_report = Stopwatch::start();
    let mut last_line = String::new();
    loop {
        let answer = admin.request(&ClassChangeRequest { plan: Some(plan) }).await;
        if answer.is_err() && since_answer.elapsed() >= SILENCE_MAX {
            return Err(lost_contact(admin));
        }
        let trouble = match answer.and_then(|answer| answer.json::<ClassChange>(admin.address())) {
            Ok(change) => match change.state {
                ClassChangeState::Switched => return Ok(()),
                ClassChangeState::Dropped => bail!(ClassesError::Dropped(change.reason.unwrap_or_default())),
                // A node that has just started has no metadata yet.
                ClassChangeState::Unknown => Some(anyhow!("the node does not know it")),
                ClassChangeState::Pending => {
                    since_answer = Stopwatch::start();
                    let line = describe(&change);
                    if !is_quiet && line != last_line && since_report.elapsed() >= REPORT_INTERVAL {
                        note!("{line}");
                        last_line = line;
                        since_report = Stopwatch::start();
                    }
                    None
                }
            },
            Err(error) => Some(error),
        };
        if let Some(error) = trouble.filter(|_| since_answer.elapsed() >= SILENCE_MAX) {
            bail!(
                "it is unknown whether the change is complete ({error:#}); at another node, {HOW_TO_CONTINUE}"
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn describe(change: &ClassChange) -> String {
    let ClassChange { partitions, partitions_ready, bytes_copied, percent, .. } = *change;
    if partitions_ready == partitions {
        return "switching: all copies have caught up".to_owned();
    }
    format!(
        "copying: {percent} %, {} on all nodes; {partitions_ready} of {partitions} partitions have caught up",
        HumanBytes(bytes_copied)
    )
}
