//! `multibeam cluster`: commands for operators of a cluster.

mod abandon;
mod backup;
mod bootstrap;
mod drain;
mod init_ca;
mod recover;
mod remove;
mod status;

pub(super) use init_ca::issue_certificates;

use super::Failure;
use clap::{Args, Subcommand};

#[derive(Debug, Args)]
#[command(arg_required_else_help = false)]
pub(super) struct ClusterArgs {
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Bootstrap a cluster of the nodes in initial_voters; run once, on one of them.
    Bootstrap(bootstrap::BootstrapArgs),
    /// Print members, voters, partitions and links as one node knows them.
    Status(status::StatusArgs),
    /// Move the partitions and clients of a node to other nodes, and stop it.
    Drain(drain::DrainArgs),
    /// Remove a node whose disk is lost, so that another node gets its vote.
    Remove(remove::RemoveArgs),
    /// Discard the messages of partitions without a reachable replica, so that they can be used again at once.
    Abandon(abandon::AbandonArgs),
    /// Recover the cluster from a surviving node after a majority of the voters has lost its disks.
    Recover(recover::RecoverArgs),
    /// Save the topic classes and revocations of the cluster to a file.
    Backup(backup::BackupArgs),
    /// Create a cluster from a backup, or load a backup into a running one.
    Restore(backup::RestoreArgs),
    /// Create a CA and certificates for links between nodes, for tests.
    InitCa(init_ca::InitCaArgs),
}

pub(super) fn cluster(args: &ClusterArgs) -> Result<(), Failure> {
    match &args.command {
        ClusterCommand::Bootstrap(args) => bootstrap::bootstrap(args),
        ClusterCommand::Status(args) => status::status(args),
        ClusterCommand::Drain(args) => drain::drain(args),
        ClusterCommand::Remove(args) => remove::remove(args),
        ClusterCommand::Abandon(args) => abandon::abandon(args),
        ClusterCommand::Recover(args) => recover::recover(args),
        ClusterCommand::Backup(args) => backup::backup(args),
        ClusterCommand::Restore(args) => backup::restore(args),
        ClusterCommand::InitCa(args) => init_ca::init_ca(args),
    }
}
