//! `multibeam cluster drain`: moves the partitions, clients and vote of a node to other nodes, and stops it for good.

use super::super::admin_client::{AdminArgs, Question};
use super::super::stop::Stopper;
use super::super::{Failure, run_client, values};
use clap::Args;
use multibeam_node::control::{ClusterStatus, MemberStatus};
use serde_json::json;
use std::time::Duration;

const EXAMPLES: &str = "Examples:
  multibeam cluster drain 10.0.0.3:7401
  multibeam cluster drain 1d2bb0ec65c1e6a4 --admin 127.0.0.1:7490";

/// Interval at which the progress of the node is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Polls in a row at which the node may be up instead of draining. A node that rejoins in the same process is up for a
/// moment, and then drains again.
const POLLS_UP_MAX: u32 = 10;

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct DrainArgs {
    /// The node to drain: its 16-digit id or its link address, as shown by 'multibeam cluster status'.
    node: String,
    #[command(flatten)]
    admin: AdminArgs,
    /// Fail if the node has not left the cluster after this time, such as 30s or 5m. The node continues to drain.
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = values::span)]
    within: Duration,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn drain(args: &DrainArgs) -> Result<(), Failure> {
    run_client(async {
        let mut stopper = Stopper::new(Some(args.within))?;
        tokio::select! {
            biased;
            stop = stopper.stopped() => {
                Err(Failure::Failed(format!("{stop}, but the node continues to drain: see 'multibeam cluster status'")))
            }
            drained = run(args) => drained,
        }
    })
}

async fn run(args: &DrainArgs) -> Result<(), Failure> {
    let admin = args.admin.address();
    let ask = Question::Change("/cluster/drain", json!({ "node": args.node }));
    let answer = args.admin.request(&ask).await?.good(admin)?;
    let answer: serde_json::Value = serde_json::from_str(&answer).unwrap_or_default();
    let node = answer["draining"].as_str().unwrap_or_default().to_owned();
    let mut last = String::new();
    let mut is_asked = false;
    let mut has_vote = false;
    let mut polls_up = 0;
    loop {
        let status: ClusterStatus = match args.admin.request(&Question::Look("/cluster")).await {
            Ok(answer) => answer.json(admin)?,
            // The request went to the drained node itself, which has now stopped.
            Err(_) if is_asked => {
                if has_vote {
                    eprintln!(
                        "note: the node has stopped; before you delete its disk, check with 'multibeam cluster status' \
                         at another node that it is not listed as a voter"
                    );
                }
                break;
            }
            Err(error) => {
                return Err(format!("the node is draining, but its progress is unknown: {error}").into());
            }
        };
        is_asked = status.node == node;
        has_vote = status.voters.iter().any(|voter| voter.node == node);
        if let Some(absent) = status.absent.iter().find(|absent| absent.node == node) {
            let state = &absent.state;
            return Err(format!("node {node} is {state}, and was not drained: stop it, and run 'multibeam cluster remove {node}'").into());
        }
        let Some(member) = status.members.iter().find(|member| member.node == node) else { break };
        polls_up = if member.state == "up" { polls_up + 1 } else { 0 };
        if polls_up > POLLS_UP_MAX {
            return Err(
                format!("node {node} has restarted and is no longer draining; repeat the command").into()
            );
        }
        if last.is_empty() && status.members.iter().filter(|member| member.state == "up").count() == 1 {
            eprintln!(
                "warning: only one node remains, and it will acknowledge messages without a second copy"
            );
        }
        let line = progress(member);
        if line != last && !args.json {
            eprintln!("{line}");
        }
        last = line;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    if args.json {
        println!("{}", json!({ "drained": node }));
    } else {
        println!("node {node} has left the cluster");
    }
    Ok(())
}

fn progress(member: &MemberStatus) -> String {
    format!(
        "draining: the node still leads {} partitions and holds {} in-sync replicas",
        member.leader_of, member.in_sync
    )
}
