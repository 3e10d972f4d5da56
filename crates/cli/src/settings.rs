//! `multibeam check-config` and `multibeam reload`: the settings that a node would start with, and changing them while it runs.

use super::Failure;
use super::admin_client::{AdminArgs, Question, ask, print_answer};
use super::serve::ServeArgs;
use super::table::table;
use clap::Args;
use multibeam_node::config::{NodeConfig, keys, unknown_variables};
use multibeam_node::control::certificates::Certificates;
use rustls::time_provider::DefaultTimeProvider;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

/// Longer values, such as the list of classes, are cut in the table.
const VALUE_CHARS_MAX: usize = 48;

#[derive(Debug, Args)]
pub(super) struct CheckConfigArgs {
    #[command(flatten)]
    node: ServeArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(super) struct ReloadArgs {
    #[command(flatten)]
    admin: AdminArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn check_config(args: &CheckConfigArgs) -> Result<(), Failure> {
    let config = args.node.settings()?;
    config.auth.load()?;
    let certificates = Certificates::load(&config, Arc::new(DefaultTimeProvider))?;
    let cores = std::thread::available_parallelism().map_or(usize::MAX, std::num::NonZero::get);
    let mut warnings = config.unsafe_settings();
    warnings.extend(tuning_warnings(&config, cores));
    warnings.extend(certificates.warnings());
    warnings.extend(unknown_variables(std::env::vars_os().map(|(name, _)| name)));
    let setting = |key: multibeam_node::config::Key| {
        let source = config.sources.get(&key.name).map_or("default".to_owned(), ToString::to_string);
        json!({ "key": key.name, "value": key.value(&config), "source": source, "restart": key.restart })
    };
    let answer =
        json!({ "settings": keys().into_iter().map(setting).collect::<Value>(), "warnings": warnings });
    print_answer(&format!("{answer}\n"), args.json, |answer| {
        let row = |setting: &Value| {
            let [key, source] =
                ["key", "source"].map(|field| setting[field].as_str().unwrap_or_default().to_owned());
            [
                key,
                short(&setting["value"]),
                if setting["restart"].is_null() { "reload" } else { "restart" }.to_owned(),
                source,
            ]
        };
        let mut rows = vec![["key", "value", "changed by", "from"].map(str::to_owned)];
        rows.extend(answer["settings"].as_array().into_iter().flatten().map(row));
        warnings.iter().fold(table(&rows), |text, warning| text + "warning: " + warning + "\n")
    });
    Ok(())
}

fn short(value: &Value) -> String {
    let text = if value.is_null() { "not set".to_owned() } else { value.to_string() };
    text.char_indices().nth(VALUE_CHARS_MAX).map_or(text.clone(), |(end, _)| format!("{}…", &text[..end]))
}

fn tuning_warnings(config: &NodeConfig, cores: usize) -> Vec<String> {
    let NodeConfig { shard, cluster, .. } = config;
    let all = [
        (
            cluster.initial_voters.len() == 2,
            "a cluster with two voters stops when either of them fails; name three in cluster.initial_voters",
        ),
        (
            config.shards > cores.max(2),
            "there are more shards than processors, so shards compete for CPU time; reduce the setting 'shards'",
        ),
        (
            shard.publish_deadline < Duration::from_secs(5),
            "publishes may time out during a failover, which can take 4 s; raise limits.publish_deadline_ms to 5000",
        ),
        (
            shard.ack_timeout < Duration::from_secs(3),
            "a short stall of a client's network closes its connection; raise limits.ack_timeout_ms to 3000",
        ),
        (
            cluster.is_configured() && shard.admissions_per_second < 2 * cluster.redirect_rate,
            "other nodes redirect clients faster than this one admits them; raise limits.admissions_per_second to twice cluster.redirect_rate",
        ),
    ];
    all.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned()).collect()
}

pub(super) fn reload(args: &ReloadArgs) -> Result<(), Failure> {
    print_answer(&ask(&args.admin, &Question::Change("/reload", json!({})))?, args.json, |answer| {
        let line = |change: &Value| {
            let pending =
                change["restart"].as_str().map(|why| format!(" (not applied, needs a restart: {why})"));
            let key = change["key"].as_str().unwrap_or_default();
            format!(
                "{key}: {} -> {}{}\n",
                short(&change["from"]),
                short(&change["to"]),
                pending.unwrap_or_default()
            )
        };
        let lines: String = answer["changes"].as_array().into_iter().flatten().map(line).collect();
        if lines.is_empty() {
            "no setting has changed; the files with keys, users and certificates were read again\n".to_owned()
        } else {
            lines
        }
    });
    Ok(())
}
