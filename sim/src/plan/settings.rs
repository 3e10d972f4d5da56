//! The settings of an operator, without those that tie a node to its machine.
//!
//! The node's own loader checks them and fills in the defaults. It gets them as overrides, so that a file can
//! be rehearsed on a machine that lacks the addresses, keys and certificates that the file names.

use anyhow::{Context as _, Result};
use multibeam_node::config::{NodeConfig, Overrides, capacity, keys};
use serde::{Deserialize, Serialize};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// The simulated machine, for the settings whose defaults follow the machine. A result does not depend on
/// where it is computed.
const MEMORY_BYTES: usize = 8 << 30;
const SHARDS: &str = "2";

/// Keys and sections that the simulator replaces or does without.
const IGNORED: &[&str] = &[
    "listen",
    "listener",
    "admin",
    "api",
    "data_dir",
    "trusted_proxies",
    "admin_proxies",
    "auth",
    "tls",
    "websocket",
    "cluster.listen",
    "cluster.advertise",
    "cluster.advertise_clients",
    "cluster.name",
    "cluster.zone",
    "cluster.initial_voters",
    "cluster.join",
    "cluster.tls",
    "cluster.exit_when_drained",
];

/// Keys with their values. Of two values for one key, the later one applies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings(Vec<Setting>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Setting {
    /// The place that an error names.
    origin: String,
    key: String,
    /// As it would be written after `--set`.
    value: String,
}

impl Settings {
    /// Reads the text of a configuration file. `name` stands for the file in errors.
    ///
    /// # Errors
    /// The text is not TOML.
    pub fn parse(name: &str, text: &str) -> Result<Self> {
        let table = DeTable::parse(text).with_context(|| name.to_owned())?;
        let mut settings = Self::default();
        settings.add_section(name, text, "", table.get_ref());
        Ok(settings)
    }

    fn add_section(&mut self, name: &str, text: &str, prefix: &str, section: &DeTable<'_>) {
        for (key, value) in section {
            let line = text[..key.span().start].matches('\n').count() + 1;
            let key = format!("{prefix}{}", key.get_ref());
            if key == "class" {
                // All classes are one value, so the line of the first would mislead.
                self.set(&format!("{name}, [[class]]"), &key, &inline(text, value));
            } else if let Some(inner) = value.get_ref().as_table() {
                self.add_section(name, text, &format!("{key}."), inner);
            } else {
                let value = value.get_ref().as_str().map_or_else(|| inline(text, value), str::to_owned);
                self.set(&format!("{name}, line {line}"), &key, &value);
            }
        }
    }

    /// Overrides a key, such as `cluster.lease_ms`.
    pub fn set(&mut self, origin: &str, key: &str, value: &str) {
        self.0.push(Setting { origin: origin.to_owned(), key: key.to_owned(), value: value.to_owned() });
    }

    pub(crate) fn has(&self, key: &str) -> bool {
        self.0.iter().any(|setting| setting.key == key)
    }

    /// The configuration of a node without addresses.
    ///
    /// # Errors
    /// A key is unknown, or a value is invalid.
    pub fn load(&self) -> Result<NodeConfig> {
        let mut overrides = Overrides::default();
        overrides.set("", "shards", SHARDS)?;
        // Ignored keys have to exist too, because a misspelt key may be meant as one that matters.
        let mut ignored = Overrides::default();
        for Setting { origin, key, value } in &self.0 {
            let target = if is_ignored(key) { &mut ignored } else { &mut overrides };
            target.set(origin, key, value).with_context(|| origin.clone())?;
        }
        let load = |overrides| NodeConfig::load(None, overrides, |_| None);
        let mut sized = load(overrides.clone())?;
        capacity::choose_sizes(&mut sized, MEMORY_BYTES);
        for key in keys() {
            if key.name.strip_prefix("limits.").is_some_and(|name| capacity::SIZED_KEYS.contains(&name)) {
                overrides.set("", &key.name, &key.value(&sized).to_string())?;
            }
        }
        Ok(NodeConfig { memory_bytes: Some(MEMORY_BYTES), ..load(overrides)? })
    }
}

fn is_ignored(key: &str) -> bool {
    IGNORED.contains(&key) || key.rsplit_once('.').is_some_and(|(section, _)| IGNORED.contains(&section))
}

/// Writes a value of `text` as inline TOML, with a line for each key so that errors can name it.
fn inline(text: &str, value: &Spanned<DeValue<'_>>) -> String {
    if let Some(items) = value.get_ref().as_array() {
        let items: Vec<String> = items.iter().map(|item| inline(text, item)).collect();
        format!("[{}]", items.join(","))
    } else if let Some(table) = value.get_ref().as_table() {
        let entries: Vec<String> = table
            .iter()
            .map(|(key, value)| format!("\n{} = {}", &text[key.span()], inline(text, value)))
            .collect();
        format!("{{{}}}", entries.join(","))
    } else {
        text[value.span()].to_owned()
    }
}
