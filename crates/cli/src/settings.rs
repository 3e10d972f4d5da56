//! `multibeam check-config` and `multibeam reload`: the settings that a node would start with, and changing
//! them while it runs.

use super::admin_client::{AdminArgs, ask};
use super::classes::apply::{ComparedClasses, wanted_classes};
use super::serve::ServeArgs;
use super::table::table;
use crate::output::print_result;
use anyhow::Result;
use clap::Args;
use multibeam_model::class::differences;
use multibeam_node::config::{NodeConfig, keys, unknown_variables};
use multibeam_node::control::certificates::Certificates;
use multibeam_node::http::types::{ReloadRequest, Reloaded, SettingChange};
use multibeam_node::run::reachable;
use rustls::time_provider::DefaultTimeProvider;
use serde::Serialize;
use serde_json::Value;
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

/// The output of `check-config --json`.
#[derive(Serialize)]
struct CheckedConfig {
    settings: Vec<Setting>,
    warnings: Vec<String>,
}

#[derive(Serialize)]
struct Setting {
    key: String,
    /// Its type depends on the key. `null` means that the key is not set.
    value: Value,
    /// A line of the file, a variable, an option, or `default`.
    source: String,
    /// Why a change needs a restart. `None` if a reload applies it.
    restart: Option<&'static str>,
}

impl CheckedConfig {
    fn text(&self) -> String {
        let row = |Setting { key, value, source, restart }: &Setting| {
            let changed_by = if restart.is_none() { "reload" } else { "restart" };
            [key.clone(), short(value), changed_by.to_owned(), source.clone()]
        };
        let mut rows = vec![["key", "value", "changed by", "from"].map(str::to_owned)];
        rows.extend(self.settings.iter().map(row));
        self.warnings.iter().fold(table(&rows), |text, warning| text + "warning: " + warning + "\n")
    }
}

pub(super) fn check_config(args: &CheckConfigArgs) -> Result<()> {
    let config = args.node.settings()?;
    config.auth.load()?;
    let certificates = Certificates::load(&config, Arc::new(DefaultTimeProvider))?;
    let cores = std::thread::available_parallelism().map_or(usize::MAX, std::num::NonZero::get);
    let mut warnings = config.unsafe_settings();
    warnings.extend(tuning_warnings(&config, cores));
    warnings.extend(certificates.warnings());
    warnings.extend(class_warning(&config));
    warnings.extend(unknown_variables(std::env::vars_os().map(|(name, _)| name)));
    let setting = |key: multibeam_node::config::Key| {
        let source = config.sources.get(&key.name).map_or("default".to_owned(), ToString::to_string);
        Setting { value: key.value(&config), key: key.name, source, restart: key.restart }
    };
    let checked = CheckedConfig { settings: keys().into_iter().map(setting).collect(), warnings };
    print_result(&checked, args.json, || checked.text());
    Ok(())
}

/// Says which classes differ from those of the node at the admin address of the configuration, if it answers.
fn class_warning(config: &NodeConfig) -> Option<String> {
    let file = Some(config.class_file()).filter(|file| file.is_stated && config.admin.port() != 0)?;
    let admin = reachable(config.admin);
    let ComparedClasses { present, wanted } = wanted_classes(&AdminArgs::probing(admin), &file).ok()?;
    let changed: Vec<_> =
        differences(&present, &wanted).iter().map(|(it, how)| format!("{it} ({how})")).collect();
    (!changed.is_empty()).then(|| {
        format!(
            "these topic classes are not in force on the node at {admin}: {}; run 'multibeam classes apply \
             FILE' to apply them",
            changed.join("; ")
        )
    })
}

fn short(value: &Value) -> String {
    let text = if value.is_null() { "not set".to_owned() } else { value.to_string() };
    text.char_indices().nth(VALUE_CHARS_MAX).map_or(text.clone(), |(end, _)| format!("{}…", &text[..end]))
}

/// Long values are cut, unless that would hide their difference.
fn describe_change(from: &Value, to: &Value) -> String {
    let (short_from, short_to) = (short(from), short(to));
    if short_from == short_to { format!("{from} -> {to}") } else { format!("{short_from} -> {short_to}") }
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
            "there are more shards than processors, so shards compete for CPU time; reduce \
             the setting 'shards'",
        ),
        (
            shard.publish_deadline < Duration::from_secs(5),
            "publishes may time out during a failover, which can take 4 s; raise \
             limits.publish_deadline_ms to 5000",
        ),
        (
            shard.ack_timeout < Duration::from_secs(3),
            "a short stall of a client's network closes its connection; raise limits.ack_timeout_ms to 3000",
        ),
        (
            cluster.is_configured() && shard.admissions_per_second < 2 * cluster.redirect_rate,
            "other nodes redirect clients faster than this one admits them; raise \
             limits.admissions_per_second to twice cluster.redirect_rate",
        ),
    ];
    all.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned()).collect()
}

pub(super) fn reload(args: &ReloadArgs) -> Result<()> {
    let line = |SettingChange { key, from, to, restart }| {
        let pending = restart.map(|why| format!(" (not applied, needs a restart: {why})"));
        format!("{key}: {}{}\n", describe_change(&from, &to), pending.unwrap_or_default())
    };
    ask(&args.admin, &ReloadRequest {})?.print(args.json, |Reloaded { changes }| {
        if changes.is_empty() {
            "no setting has changed; the files with keys, users and certificates were read again\n".to_owned()
        } else {
            changes.into_iter().map(line).collect()
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_at_the_end_of_a_long_value_is_shown() {
        let value = |end: &str| Value::from("x".repeat(VALUE_CHARS_MAX) + end);
        let change = describe_change(&value("old"), &value("new"));
        assert!(change.contains("old") && change.contains("new"), "{change}");
    }
}
