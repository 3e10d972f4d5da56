//! Generates the tables of `docs/reference/settings.md`.

use super::markdown::{escape, table, yes_or_no};
use multibeam_node::config::{self, KeyHelp, Limit, LimitsFile, NodeConfig, capacity};

type Settings = fn() -> Vec<KeyHelp>;

/// The sections of the file. `general` stands for the keys outside of any section.
const SECTIONS: [(&str, Settings); 7] = [
    ("general", config::general_settings),
    ("auth", config::auth_settings),
    ("tls", config::tls_settings),
    ("websocket", config::websocket_settings),
    ("limits", limits),
    ("cluster", config::cluster_settings),
    ("class", config::class_settings),
];

pub(super) fn section(name: &str) -> String {
    let (_, settings) = SECTIONS.iter().find(|(section, _)| *section == name).expect("a section");
    let keys = config::keys();
    let row = |setting: KeyHelp| {
        let key = keys.iter().find(|key| key.name == full_name(name, &setting));
        let can_reload = key.is_some_and(|key| key.restart.is_none());
        [
            format!("`{}`", setting.key),
            setting.default,
            setting.values,
            yes_or_no(can_reload),
            escape(setting.help),
        ]
    };
    table(["Key", "Default", "Values", "Reload", "Description"], settings().into_iter().map(row))
}

fn limits() -> Vec<KeyHelp> {
    let defaults = NodeConfig::with_data_dir("data".into());
    let help = |limit: &Limit| {
        let is_sized = capacity::SIZED_KEYS.contains(&limit.key);
        let default = if is_sized { "by memory".to_owned() } else { limit.value(&defaults).to_string() };
        KeyHelp {
            key: limit.key,
            default,
            values: format!("{} to {}", limit.low, limit.high),
            help: limit.help,
        }
    };
    LimitsFile::ALL.iter().map(help).collect()
}

fn full_name(section: &str, setting: &KeyHelp) -> String {
    if section == "general" { setting.key.to_owned() } else { format!("{section}.{}", setting.key) }
}

#[test]
fn every_key_is_documented() {
    let documented: Vec<String> = SECTIONS
        .iter()
        .flat_map(|(section, settings)| settings().into_iter().map(|setting| full_name(section, &setting)))
        .collect();
    for key in config::keys() {
        // The keys of `[cluster.tls]` share one row, and the key `class` is a whole section.
        let is_row = |name: &String| format!("{}.", key.name).starts_with(&format!("{name}."));
        assert!(key.name == "class" || documented.iter().any(is_row), "{} has no help text", key.name);
    }
}
