//! `multibeam serve`: runs a node. The default without a subcommand.

use super::log::LogArgs;
use super::values;
use crate::terminal::print;
use anyhow::{Context as _, Result};
use clap::Args;
use multibeam_model::class::Pattern;
use multibeam_node::Ready;
use multibeam_node::config::{
    CertificateSource, LISTEN_DEFAULT, LoadError, NodeConfig, Overrides, Reload, SHARDS, TlsSettings,
    self_signed, unknown_variables,
};
use multibeam_node::linux::os::is_shard;
use multibeam_node::run::reachable;
use rustix::process::{Signal, set_parent_process_death_signal};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

#[derive(Debug, Args)]
pub(super) struct ServeArgs {
    /// Configuration file in TOML format [default: $MULTIBEAM_CONFIG].
    ///
    /// Environment variables such as MULTIBEAM_LIMITS_STOP_DEADLINE_MS override the file, and command-line
    /// options override both.
    #[arg(long, value_name = "FILE")]
    pub(super) config: Option<PathBuf>,
    /// Override any setting, such as limits.stop_deadline_ms=500. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = assignment)]
    set: Vec<(String, String)>,
    /// Address that clients connect to. Port 0 picks a free port [default: 127.0.0.1:7400].
    #[arg(long, value_name = "IP:PORT", value_parser = values::address)]
    pub(super) listen: Option<SocketAddr>,
    /// Address of the console, the admin endpoints and the HTTP API [default: 127.0.0.1:7480].
    ///
    /// It must be a loopback address unless the node has a key to verify tokens.
    #[arg(long, value_name = "IP:PORT", value_parser = values::address)]
    pub(super) admin: Option<SocketAddr>,
    /// Number of shards, which are the threads that serve clients.
    ///
    /// The default is one per core, but no more than one per 256 MiB of memory, and at least 2.
    #[arg(long, value_name = "N", value_parser = shards)]
    pub(super) shards: Option<usize>,
    /// Directory for the node's identity, the cluster metadata and the messages of classes on disk.
    ///
    /// The default is $XDG_DATA_HOME/multibeam, or else $HOME/.local/share/multibeam, or else
    /// ./multibeam-data.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Also accept TLS connections, using a self-signed certificate in the data directory. For testing only.
    #[arg(long)]
    tls_self_signed: bool,
    /// File with a key that verifies tokens: a shared secret, a public key (PEM) or a key set (JWKS). Can be
    /// repeated.
    #[arg(long, value_name = "FILE")]
    token_key: Vec<String>,
    /// What clients may do without a token, such as 'all' or 'subscribe news.>, publish chat.*'.
    ///
    /// By default they may do everything if the node listens on a loopback address and has no token keys.
    /// Otherwise they may do nothing.
    #[arg(long, value_name = "RIGHTS")]
    anonymous: Option<String>,
    /// Start even if the classes of the configuration delete stored messages of this class. It can be
    /// repeated.
    ///
    /// This applies only to a node without a cluster. Otherwise use 'multibeam classes apply --discard'.
    #[arg(long, value_name = "PATTERN", value_parser = Pattern::new)]
    discard: Vec<Pattern>,
    /// Start without any messages if their files are missing from the data directory.
    ///
    /// This applies only to a node without a cluster. Any other node copies them from the other replicas.
    #[arg(long)]
    discard_store: bool,
    /// Stops when the parent process ends.
    #[arg(long, hide = true)]
    with_parent: bool,
    #[command(flatten)]
    log: LogArgs,
}

fn shards(text: &str) -> Result<usize> {
    let low = SHARDS.start();
    let high = SHARDS.end();
    text.parse()
        .ok()
        .filter(|shards| SHARDS.contains(shards))
        .with_context(|| format!("expected a number from {low} to {high}"))
}

fn assignment(text: &str) -> Result<(String, String)> {
    let (key, value) =
        text.split_once('=').context("expected KEY=VALUE, such as limits.stop_deadline_ms=500")?;
    Overrides::default().set("--set", key, value)?;
    Ok((key.to_owned(), value.to_owned()))
}

impl ServeArgs {
    /// The settings of the file, the environment and these options.
    pub(super) fn settings(&self) -> Result<NodeConfig> {
        let keys =
            (!self.token_key.is_empty()).then(|| serde_json::Value::from(self.token_key.clone()).to_string());
        let short_forms = [
            ("--listen", "listen", self.listen.map(|address| address.to_string())),
            ("--admin", "admin", self.admin.map(|address| address.to_string())),
            ("--shards", "shards", self.shards.map(|shards| shards.to_string())),
            ("--data-dir", "data_dir", self.data_dir.clone()),
            ("--token-key", "auth.keys", keys),
            ("--anonymous", "auth.anonymous", self.anonymous.clone()),
        ];
        let mut overrides = Overrides::default();
        for (flag, key, value) in short_forms {
            value.map_or(Ok(()), |value| overrides.set(flag, key, &value))?;
        }
        for (key, value) in &self.set {
            overrides.set("--set", key, value)?;
        }
        Ok(NodeConfig::load(self.config.as_deref(), overrides, |name| std::env::var_os(name))?)
    }

    /// As [`ServeArgs::settings`], with the self-signed certificate, which may have to be created. It logs
    /// unsafe settings, at the start and at each reload.
    fn node_config(&self) -> Result<NodeConfig> {
        let mut config = self.settings()?;
        config.cluster.discard.clone_from(&self.discard);
        config.cluster.discards_store = self.discard_store;
        if self.tls_self_signed {
            let source = self_signed(&config.data_dir, config.listen.ip())?;
            config.tls = Some(TlsSettings { is_required: false, ..TlsSettings::new(source) });
        }
        for warning in config.unsafe_settings() {
            tracing::warn!("{warning}");
        }
        Ok(config)
    }
}

pub(super) fn serve(args: ServeArgs) -> Result<()> {
    let log = args.log.install()?;
    if args.with_parent {
        set_parent_process_death_signal(Some(Signal::TERM)).context("can't watch the parent process")?;
    }
    for warning in unknown_variables(std::env::vars_os().map(|(name, _)| name)) {
        tracing::warn!("{warning}");
    }
    let mut config = args.node_config()?;
    config.log = Some(log);
    let load = move || args.node_config().map_err(|error| LoadError::from(format!("{error:#}")));
    config.reload = Some(Reload { load: Arc::new(load), requested: Arc::default() });
    end_on_panic();
    let announced = config.clone();
    let announce = move |ready: &Ready| {
        // Ignore the error if standard output is closed.
        print(&announcement(ready, &announced));
    };
    Ok(multibeam_linux_node::serve(config, Box::new(announce))?)
}

/// Makes a panic end the process. Tokio would end only the task, and a node without its heartbeat or lease
/// task looks alive. Shards catch their panics, and so does the message store for those of redb. The node
/// then stops with an error.
fn end_on_panic() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if multibeam_store::is_panic_caught(panic) {
            return tracing::debug!(%panic, "redb has met a damaged page");
        }
        print(panic);
        if !std::thread::current().name().is_some_and(is_shard) {
            std::process::abort();
        }
    }));
}

fn announcement(ready: &Ready, config: &NodeConfig) -> String {
    let NodeConfig { shards, data_dir, tls, .. } = config;
    let (transports, ca) = match tls {
        Some(TlsSettings { source: CertificateSource::Files { certificate, .. }, is_required, .. }) => (
            if *is_required { ", only with TLS" } else { ", with or without TLS" },
            format!(" --tls-ca {}", certificate.display()),
        ),
        Some(_) | None => ("", String::new()),
    };
    let Ready { listening, admin, links, operator } = ready;
    let links =
        if links == multibeam_node::run::NO_LINKS { String::new() } else { format!("  links    {links}\n") };
    let api = config.api.map(|api| format!("  api      http://{}\n", reachable(api))).unwrap_or_default();
    let further: String =
        config.listeners.iter().map(|listener| format!("  listener {}\n", listener.address)).collect();
    let server = reachable(*listening);
    let server = if server == LISTEN_DEFAULT { String::new() } else { format!(" --server {server}") };
    let command = command_name();
    let admin = reachable(*admin);
    let login = if config.auth.relies_on_operator_secret() {
        format!("#token={}", operator.token)
    } else {
        String::new()
    };
    let needs_token = config.auth.policy.anonymous.is_none();
    let token = if needs_token {
        format!(
            "this node requires a token: set MULTIBEAM_TOKEN before you run these commands; see \
             '{command} token --help'\n"
        )
    } else {
        String::new()
    };
    // These commands can present neither a password nor a certificate.
    let commands = if login.is_empty() {
        format!(
            ", or run each of these in its own terminal:\n  {command} sub alarm.fire{server}{ca}\n  \
             {command} pub alarm.fire hello{server}{ca}"
        )
    } else {
        String::new()
    };
    format!(
        "multibeam {} is running with {shards} {}\n  \
           clients  {listening} (TCP or WebSocket{transports})\n  \
           admin    http://{admin} (/healthz, /readyz, /metrics, /v1/openapi.json)\n\
         {further}{api}{links}  \
           data     {}\n\
         to try it, open http://{admin}/{login} in a browser{commands}\n{token}",
        env!("CARGO_PKG_VERSION"),
        if *shards == 1 { "shard" } else { "shards" },
        data_dir.display(),
    )
}

/// The program as the user called it, if a shell needs no quotes for that path.
pub(super) fn command_name() -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-+".contains(c);
    let name = std::env::args().next().unwrap_or_default();
    if name.contains('/') && name.chars().all(plain) { name } else { "multibeam".to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::process::ExitStatusExt;
    use std::process::{Command, Stdio};
    use std::time::Duration;
    use tokio::task::LocalSet;

    /// Set in the process that is to end.
    const PANICS: &str = "MULTIBEAM_TEST_PANICS";

    #[test]
    fn a_panic_in_a_task_ends_the_process_and_one_in_a_shard_is_caught() {
        if std::env::var_os(PANICS).is_some() {
            panic_in_a_shard_and_in_a_task();
            return;
        }
        let mut again = Command::new(std::env::current_exe().unwrap());
        let name =
            concat!(module_path!(), "::a_panic_in_a_task_ends_the_process_and_one_in_a_shard_is_caught");
        let name = name.split_once("::").unwrap().1;
        again.args([name, "--exact", "--nocapture"]).env(PANICS, "1").stdout(Stdio::null());
        let ended = again.output().unwrap();
        let message = String::from_utf8(ended.stderr).unwrap();
        assert_eq!(ended.status.signal(), Some(Signal::ABORT.as_raw()), "{message}");
        assert!(message.contains("injected in a shard"), "{message}");
        assert!(message.contains("injected in a task"), "{message}");
    }

    fn panic_in_a_shard_and_in_a_task() {
        end_on_panic();
        let shard = std::thread::Builder::new().name("shard-0".to_owned());
        let shard = shard.spawn(|| std::panic::catch_unwind(|| panic!("injected in a shard")).is_err());
        assert!(shard.unwrap().join().unwrap());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        LocalSet::new().block_on(&runtime, async {
            tokio::task::spawn_local(async { panic!("injected in a task") });
            tokio::time::sleep(Duration::from_secs(5)).await;
        });
    }
}
