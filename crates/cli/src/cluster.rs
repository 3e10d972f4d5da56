//! `multibeam cluster`: commands for operators of a cluster.

mod abandon;
mod bootstrap;
mod drain;
mod init_ca;
mod may_stop;
mod recover;
mod remove;
mod status;

pub(super) use init_ca::issue_certificates;

use anyhow::Result;
use clap::{Args, Subcommand};

#[derive(Debug, Args)]
#[command(arg_required_else_help = false)]
pub(super) struct ClusterArgs {
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Create a new cluster from the nodes listed in cluster.initial_voters. Run it once, on one of those
    /// nodes.
    Bootstrap(bootstrap::BootstrapArgs),
    /// Show the problems, nodes and partitions of the cluster, as one node sees them.
    Status(status::StatusArgs),
    /// Move the partitions and clients of a node to other nodes, and stop it.
    Drain(drain::DrainArgs),
    /// Check whether the cluster keeps serving if a node is stopped now.
    MayStop(may_stop::MayStopArgs),
    /// Remove a node that is permanently gone, so that another node can replace it as a voter.
    Remove(remove::RemoveArgs),
    /// Bring offline partitions back into service without their in-sync replicas. Those on disk keep the best
    /// copy that is left.
    Abandon(abandon::AbandonArgs),
    /// Rebuild the cluster from a surviving node after most voters have been lost permanently.
    Recover(recover::RecoverArgs),
    /// Create a test CA and certificates for TLS between nodes.
    InitCa(init_ca::InitCaArgs),
}

pub(super) fn cluster(args: &ClusterArgs) -> Result<()> {
    match &args.command {
        ClusterCommand::Bootstrap(args) => bootstrap::bootstrap(args),
        ClusterCommand::Status(args) => status::status(args),
        ClusterCommand::Drain(args) => drain::drain(args),
        ClusterCommand::MayStop(args) => may_stop::may_stop(args),
        ClusterCommand::Remove(args) => remove::remove(args),
        ClusterCommand::Abandon(args) => abandon::abandon(args),
        ClusterCommand::Recover(args) => recover::recover(args),
        ClusterCommand::InitCa(args) => init_ca::init_ca(args),
    }
}
