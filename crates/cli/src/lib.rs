//! The binary `multibeam`, with one module per subcommand.
//!
//! A failed command prints one line on stderr and exits with 2 for wrong arguments, else with 1.

// Text goes through the module `terminal`, which escapes it.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod admin_client;
mod backup;
mod bench;
mod classes;
mod cluster;
mod completions;
mod connections;
mod convert;
mod dev;
mod doctor;
mod flame;
mod follow;
mod format;
mod groups;
mod help;
mod history;
pub mod load;
pub mod local_cluster;
mod log;
mod log_level;
mod mark_restored;
mod notice;
mod output;
mod progress;
mod publish;
mod purge;
mod ready;
mod restore;
mod salvage;
mod serve;
mod sessions;
mod settings;
pub mod stop;
mod subscribe;
mod table;
mod terminal;
pub mod token;
mod top;
mod values;
mod why;

use anyhow::{Context as _, Result, anyhow};
use clap::error::ErrorKind;
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use multibeam_client::{Client, Config, ConnectionError, TcpConnector, TlsConnector, TokenSource};
use multibeam_wire::CloseCode;
use std::future::Future;
use std::process::ExitCode;
use std::time::Duration;
use terminal::note;

const EXIT_FAILED: u8 = 1;
const EXIT_USAGE: u8 = 2;

/// How long `pub` and `sub` wait for the server to accept the connection. WELCOME has the longer limit of the
/// SDK, because HELLO may wait for 3 s in the admission queue of a node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

const AFTER_HELP: &str = "To try it, run each of these in its own terminal:
  multibeam
  multibeam sub alarm.fire
  multibeam pub alarm.fire hello

If the node requires a token, put it in the environment variable MULTIBEAM_TOKEN.
Run 'multibeam COMMAND --help' for the options and examples of a command.";

/// Multibeam is a push server that delivers messages to many connected clients. Without a command, it runs a
/// node.
#[derive(Debug, Parser)]
#[command(
    name = "multibeam",
    version,
    after_help = AFTER_HELP,
    args_conflicts_with_subcommands = true
)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    serve: serve::ServeArgs,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node until it is stopped with Ctrl-C or SIGTERM.
    Serve(serve::ServeArgs),
    /// Publish messages, and wait until they are stored.
    Pub(publish::PublishArgs),
    /// Subscribe to topics or filters, and print each message as a line.
    Sub(subscribe::SubscribeArgs),
    /// Print the retained messages of a topic or filter.
    History(history::HistoryArgs),
    /// Remove the retained messages and the last value of a topic.
    Purge(purge::PurgeArgs),
    /// Send a notice, such as a maintenance warning, to all connected clients.
    Notice(notice::NoticeArgs),
    /// Create a signed access token, for testing or for an operator.
    Token(token::TokenArgs),
    /// Show the topic classes, find the class of a topic, or change the classes of a cluster.
    Classes(classes::ClassesArgs),
    /// List consumer groups with their members and lag, or delete one.
    Groups(groups::GroupsArgs),
    /// List the persistent MQTT sessions with their unread messages, or delete one.
    Sessions(sessions::SessionsArgs),
    /// Create, inspect and repair a cluster, and remove nodes from it.
    Cluster(cluster::ClusterArgs),
    /// Save the messages on disk, the topic classes and the revocations of a whole cluster while it runs.
    Backup(backup::BackupArgs),
    /// Start a new cluster from a backup, or check a backup.
    Restore(restore::RestoreArgs),
    /// Repair or shrink the message store of a stopped node, by copying all that is readable in it.
    Salvage(salvage::SalvageArgs),
    /// Convert the data directory or the backups of an early build, from before version 0.1.0.
    Convert(convert::ConvertArgs),
    /// Mark a data directory that was restored from a volume snapshot. Run it on every node before you start
    /// any of them.
    MarkRestored(mark_restored::MarkRestoredArgs),
    /// Run a cluster of several nodes on this machine, for development.
    Dev(dev::DevArgs),
    /// Measure the throughput and latency of running nodes, and check every delivery.
    Bench(bench::BenchArgs),
    /// Show whether the last messages of a topic reached a client, or trace one message.
    Why(why::WhyArgs),
    /// List the subscribers of a topic on all nodes.
    Presence(why::PresenceArgs),
    /// List the client connections of a node, with their TCP state and queues.
    Connections(connections::ConnectionsArgs),
    /// List the users with the most memory, connections and CPU time on a node.
    Top(top::TopArgs),
    /// Write a flame graph of the slowest 1 % of a node's work.
    Flame(flame::FlameArgs),
    /// Check the settings without starting a node, and print each value and where it comes from.
    CheckConfig(settings::CheckConfigArgs),
    /// Make a running node reload its settings, and print what has changed.
    Reload(settings::ReloadArgs),
    /// Show or change the log levels of a running node, for example to debug one module.
    LogLevel(log_level::LogLevelArgs),
    /// Check how many connections this machine can hold, and suggest what to change.
    Doctor(doctor::DoctorArgs),
    /// Exit with 0 if a node is ready to serve clients. Use it as the health check of a container.
    Ready(ready::ReadyArgs),
    /// Print the completion script for a shell.
    Completions(completions::CompletionsArgs),
}

/// Options of all client commands.
#[derive(Debug, Args)]
struct ClientArgs {
    /// Address of a node's client port. Several addresses, separated by commas, are tried in order.
    #[arg(
        long,
        value_name = "HOST:PORT,…",
        default_value = "127.0.0.1:7400",
        value_delimiter = ',',
        value_parser = values::server
    )]
    server: Vec<String>,
    /// Connect with TLS, and trust the CA certificates in this PEM file, such as
    /// /etc/ssl/certs/ca-certificates.crt.
    #[arg(long, value_name = "FILE", value_parser = values::tls_roots)]
    tls_ca: Option<TlsConnector<TcpConnector>>,
    /// Fail if the command has not finished after this time, such as 500ms, 30s or 5m.
    #[arg(long, value_name = "TIME", value_parser = values::span)]
    timeout: Option<Duration>,
    /// Print JSON, one object per line.
    #[arg(long)]
    json: bool,
}

/// The arguments contradict each other. This is the only error of a command that has its own exit code.
#[derive(Debug, thiserror::Error)]
#[error("{sentence}")]
struct UsageError {
    sentence: String,
}

fn usage_error(sentence: impl Into<String>) -> anyhow::Error {
    UsageError { sentence: sentence.into() }.into()
}

/// The command line; tests compare documents with it.
#[must_use]
pub fn command() -> clap::Command {
    help::group_commands(Cli::command())
}

/// Parses the arguments and runs the command.
pub fn run() -> ExitCode {
    let cli = match command().try_get_matches().and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        Err(error) => return usage(&error),
    };
    let result = match cli.command {
        None => serve::serve(cli.serve),
        Some(Command::Serve(args)) => serve::serve(args),
        Some(Command::Pub(args)) => publish::publish(&args),
        Some(Command::Sub(args)) => subscribe::subscribe(&args),
        Some(Command::History(args)) => history::history(&args),
        Some(Command::Purge(args)) => purge::purge(&args),
        Some(Command::Backup(args)) => backup::backup(&args),
        Some(Command::Restore(args)) => restore::restore(&args),
        Some(Command::Salvage(args)) => salvage::salvage(&args),
        Some(Command::Convert(args)) => convert::convert(&args),
        Some(Command::MarkRestored(args)) => mark_restored::mark_restored(&args),
        Some(Command::Notice(args)) => notice::notice(&args),
        Some(Command::Token(args)) => token::token(args),
        Some(Command::Classes(args)) => classes::classes(&args),
        Some(Command::Groups(args)) => groups::groups(&args),
        Some(Command::Sessions(args)) => sessions::sessions(&args),
        Some(Command::Cluster(args)) => cluster::cluster(&args),
        Some(Command::Dev(args)) => dev::dev(&args),
        Some(Command::Bench(args)) => bench::bench(&args),
        Some(Command::Why(args)) => why::why(&args),
        Some(Command::Presence(args)) => why::presence(&args),
        Some(Command::Connections(args)) => connections::connections(&args),
        Some(Command::Top(args)) => top::top(&args),
        Some(Command::Flame(args)) => flame::flame(&args),
        Some(Command::CheckConfig(args)) => settings::check_config(&args),
        Some(Command::Reload(args)) => settings::reload(&args),
        Some(Command::LogLevel(args)) => log_level::log_level(&args),
        Some(Command::Doctor(args)) => doctor::doctor(&args),
        Some(Command::Ready(args)) => ready::ready(&args),
        Some(Command::Completions(args)) => completions::completions(&args),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if error.is::<UsageError>() => usage_failure(&format!("{error:#}")),
        Err(error) => {
            note!("multibeam: {error:#}");
            ExitCode::from(EXIT_FAILED)
        }
    }
}

/// Prints help and version as clap does, an error in one line.
fn usage(error: &clap::Error) -> ExitCode {
    if matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion) {
        let _ = error.print();
        return ExitCode::SUCCESS;
    }
    let text = error.render().to_string();
    let first: Vec<&str> = text.lines().map(str::trim).take_while(|line| !line.is_empty()).collect();
    let sentence = first.join(" ");
    let sentence = sentence.strip_prefix("error: ").unwrap_or(&sentence);
    let tips = text.lines().filter_map(|line| line.trim().strip_prefix("tip: "));
    usage_failure(&std::iter::once(sentence).chain(tips).collect::<Vec<_>>().join("; "))
}

/// Prints a mistake in the arguments, and points to the help of the subcommand that was called.
fn usage_failure(sentence: &str) -> ExitCode {
    let root = command();
    let mut called = &root;
    let mut words = vec![root.get_name()];
    for argument in std::env::args_os().skip(1) {
        let Some(subcommand) = called.find_subcommand(argument) else { break };
        called = subcommand;
        words.push(called.get_name());
    }
    note!("multibeam: {sentence}; see '{} --help'", words.join(" "));
    ExitCode::from(EXIT_USAGE)
}

/// Runs a client command. The client has its own thread, so that it keeps its connection while the
/// command blocks on a slow reader of its output.
fn run_client<T>(command: impl Future<Output = Result<T>>) -> Result<T> {
    run_on(tokio::runtime::Builder::new_multi_thread().worker_threads(1), command)
}

/// Runs a client command that prints next to nothing until its end. It shares a thread with the client, which
/// saves a wake-up for each message.
fn run_silent_client<T>(command: impl Future<Output = Result<T>>) -> Result<T> {
    run_on(&mut tokio::runtime::Builder::new_current_thread(), command)
}

fn run_on<T>(builder: &mut tokio::runtime::Builder, command: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = builder.enable_all().build().context("can't start")?;
    let result = runtime.block_on(command);
    // A task that reads standard input may never return.
    runtime.shutdown_background();
    result
}

/// A client for one short task: it fails early where a long-lived one would retry.
fn client(args: &ClientArgs) -> Client {
    connect(args, config(args))
}

fn connect(args: &ClientArgs, config: Config) -> Client {
    match &args.tls_ca {
        Some(tls) => Client::connect(config, tls.clone()),
        None => Client::connect(config, TcpConnector),
    }
}

fn config(args: &ClientArgs) -> Config {
    let mut config = Config::new("");
    config.servers.clone_from(&args.server);
    config.agent = concat!("multibeam-cli/", env!("CARGO_PKG_VERSION")).to_owned();
    config.token = token::from_environment().map(TokenSource::fixed);
    config.connect_timeout = CONNECT_TIMEOUT;
    config
}

async fn connected(client: &Client) -> Result<()> {
    tokio::select! {
        biased;
        never = follow::report_status(client) => match never {},
        connected = client.wait_connected() => {
            connected.map_err(|error| anyhow!("{error}; {}", advice(&error)))
        }
    }
}

const fn advice(error: &ConnectionError) -> &'static str {
    // `InvalidData` is the kind of all errors of TLS.
    if matches!(error, ConnectionError::Unreachable { kind: std::io::ErrorKind::InvalidData, .. }) {
        "check that the node uses TLS, that its certificate names this host, and that --tls-ca is \
         the CA that issued it"
    } else if matches!(error, ConnectionError::Bye { number, .. } if *number == CloseCode::TlsRequired as u16)
    {
        "add --tls-ca FILE to connect with TLS"
    } else if error.is_token_refusal() {
        "set MULTIBEAM_TOKEN to a valid token"
    } else if matches!(error, ConnectionError::Unreachable { .. } | ConnectionError::ConnectTimeout { .. }) {
        "start a node with 'multibeam serve', or choose another one with --server HOST:PORT"
    } else {
        "check that --server HOST:PORT is the client port of a node (7400 by default)"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_consistent() {
        command().debug_assert();
    }

    #[test]
    fn serve_is_the_default_command() {
        for line in [&["multibeam", "--shards", "3"][..], &["multibeam", "serve", "--shards", "3"]] {
            let cli = Cli::try_parse_from(line).unwrap();
            let args = match cli.command {
                Some(Command::Serve(args)) => args,
                Some(_) => panic!("{line:?}"),
                None => cli.serve,
            };
            assert_eq!(args.shards, Some(3), "{line:?}");
        }
    }
}
