//! Layers of the configuration: the file, then environment variables, then options of the command line.
//!
//! Each variable and each option becomes a TOML document with one key. The documents are merged before they
//! are deserialized, so a value gets the same checks wherever it comes from. Each document is indented beyond
//! the end of the one before, so that the position of a value tells its layer.

use super::ConfigError;
use super::keys::{Form, Key, keys, nearest};
use super::paths::{BadPath, Bases, resolve_all};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use toml::de::{DeTable, DeValue};

/// Names the configuration file, unless the command line does.
const CONFIG_VARIABLE: &str = "MULTIBEAM_CONFIG";

/// Variables of this project that are not settings.
const OTHER_VARIABLES: [&str; 2] = [CONFIG_VARIABLE, "MULTIBEAM_TOKEN"];

/// Where a value comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    File { path: PathBuf, line: usize },
    Variable(String),
    Flag(String),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { path, line } => write!(f, "{}, line {line}", path.display()),
            Self::Variable(name) | Self::Flag(name) => f.write_str(name),
        }
    }
}

/// Settings from the command line. Of two values for one key, the later one applies.
#[derive(Clone, Debug, Default)]
pub struct Overrides {
    /// Each is a TOML document with one key.
    documents: Vec<(Origin, String)>,
}

/// An option names a key that does not exist.
#[derive(Debug, thiserror::Error)]
#[error("there is no setting {key}; did you mean {nearest}?")]
pub struct UnknownSetting {
    pub key: String,
    /// The most similar key.
    pub nearest: String,
}

impl Overrides {
    /// Adds a value that the option `flag` gives, in the form of an environment variable.
    ///
    /// # Errors
    /// There is no such key; names the most similar one.
    pub fn set(&mut self, flag: &str, key: &str, value: &str) -> Result<(), UnknownSetting> {
        let Some(setting) = keys().into_iter().find(|setting| setting.name == key) else {
            let nearest = nearest(key, |setting| setting.name.clone());
            return Err(UnknownSetting { key: key.to_owned(), nearest });
        };
        self.documents.push((Origin::Flag(flag.to_owned()), document(&setting, value)));
        Ok(())
    }
}

/// A warning for each of these environment variables that looks like a setting and is none.
pub fn unknown_variables(names: impl Iterator<Item = OsString>) -> Vec<String> {
    let variables: Vec<String> = keys().iter().map(Key::variable).collect();
    // Kubernetes sets such variables for each service, and the names of some begin with "multibeam".
    let is_service =
        |name: &str| name.ends_with("_SERVICE_HOST") || name.split('_').any(|word| word == "PORT");
    names
        .map(|name| name.to_string_lossy().into_owned())
        .filter(|name| name.starts_with("MULTIBEAM_") && !variables.contains(name))
        .filter(|name| !OTHER_VARIABLES.contains(&name.as_str()) && !is_service(name))
        .map(|name| {
            let nearest = nearest(&name, Key::variable);
            format!("the variable {name} is not a setting and is ignored; did you mean {nearest}?")
        })
        .collect()
}

/// The TOML document that gives `text` to `key`.
fn document(key: &Key, text: &str) -> String {
    let parsed = DeValue::parse(text.trim()).ok();
    // Strings of JSON, and lists of them, are valid TOML.
    let value = match key.form {
        Form::Toml if parsed.is_some() => text.to_owned(),
        Form::List if parsed.is_some_and(|value| value.get_ref().is_array()) => text.to_owned(),
        Form::List => {
            let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
            items.collect::<serde_json::Value>().to_string()
        }
        Form::Text | Form::Toml => serde_json::Value::from(text).to_string(),
    };
    format!("{} = {}", key.name, value.trim())
}

#[derive(Debug)]
struct Layer {
    origin: Origin,
    text: String,
}

/// All layers, in ascending precedence.
#[derive(Debug, Default)]
pub(super) struct Layers {
    layers: Vec<Layer>,
    /// The home directory of the user, if it is known.
    home: Option<PathBuf>,
}

impl Layers {
    /// Collects the layers: the file at `path` or else the one that [`CONFIG_VARIABLE`] names, the variables
    /// that `environment` looks up, and `overrides`. They are not parsed yet.
    pub(super) fn read(
        path: Option<&Path>,
        overrides: Overrides,
        environment: impl Fn(&str) -> Option<OsString>,
    ) -> Result<Self, ConfigError> {
        // Templates of containers leave a variable empty if they have no value for it.
        let variable = |name: &str| environment(name).filter(|value| !value.is_empty());
        let home = variable("HOME").map(PathBuf::from).filter(|home| home.is_absolute());
        let mut layers = Self { layers: Vec::new(), home };
        if let Some(path) = path.map(PathBuf::from).or_else(|| variable(CONFIG_VARIABLE).map(PathBuf::from)) {
            match crate::text::read(&path) {
                Ok(text) => layers.push(Origin::File { path, line: 1 }, &text),
                Err(error) => return Err(ConfigError::Unreadable { path, error }),
            }
        }
        for key in keys() {
            if let Some(value) = variable(&key.variable()) {
                layers.push(Origin::Variable(key.variable()), &document(&key, &value.to_string_lossy()));
            }
        }
        overrides.documents.into_iter().for_each(|(origin, text)| layers.push(origin, &text));
        Ok(layers)
    }

    pub(super) fn push(&mut self, origin: Origin, text: &str) {
        let indent = " ".repeat(self.layers.last().map_or(0, |last| last.text.len() + 1));
        self.layers.push(Layer { origin, text: indent + text });
    }

    /// One table with the values of all layers, in which the paths are resolved.
    pub(super) fn merge(&self) -> Result<DeTable<'_>, ConfigError> {
        let mut merged = DeTable::new();
        for layer in &self.layers {
            merge(
                &mut merged,
                DeTable::parse(&layer.text).map_err(|error| layer.malformed(&error))?.into_inner(),
            );
        }
        let bases_at = |at| Bases { folder: self.at(at).folder(), home: self.home.as_deref() };
        resolve_all(&mut merged, "", &bases_at).map_err(|BadPath { at, detail }| ConfigError::Invalid {
            origin: self.at(at).origin(at),
            detail,
        })?;
        Ok(merged)
    }

    /// The origin of each value and section of the merged table, by its name with dots.
    pub(super) fn origins(&self, table: &DeTable<'_>) -> BTreeMap<String, Origin> {
        let mut origins = BTreeMap::new();
        for (key, value) in table {
            let key = key.get_ref();
            let at = value.span().start;
            let inner = value.get_ref().as_table().map(|section| self.origins(section)).unwrap_or_default();
            origins.extend(inner.into_iter().map(|(name, origin)| (format!("{key}.{name}"), origin)));
            origins.insert(key.to_string(), self.at(at).origin(at));
        }
        origins
    }

    pub(super) fn malformed(&self, error: &toml::de::Error) -> ConfigError {
        self.at(error.span().map_or(0, |span| span.start)).malformed(error)
    }

    /// The layer that has the position `at`.
    fn at(&self, at: usize) -> &Layer {
        let layer = self.layers.iter().find(|layer| at <= layer.text.len());
        layer.unwrap_or_else(|| unreachable!("position {at} is in no layer"))
    }
}

/// Sections are merged; other values, also lists, are replaced.
fn merge<'a>(lower: &mut DeTable<'a>, upper: DeTable<'a>) {
    for (key, value) in upper {
        match (lower.get_mut(&key).map(toml::Spanned::get_mut), value.get_ref()) {
            (Some(DeValue::Table(lower)), DeValue::Table(upper)) => merge(lower, upper.clone()),
            _ => _ = lower.insert(key, value),
        }
    }
}

impl Layer {
    /// The folder of its file. A pipe has none.
    fn folder(&self) -> Option<&Path> {
        let Origin::File { path, .. } = &self.origin else { return None };
        path.parent().filter(|_| path.is_file())
    }

    /// Line number of the byte `at`, from 1.
    fn line(&self, at: usize) -> usize {
        self.text.bytes().take(at).filter(|&byte| byte == b'\n').count() + 1
    }

    fn origin(&self, at: usize) -> Origin {
        let mut origin = self.origin.clone();
        if let Origin::File { line, .. } = &mut origin {
            *line = self.line(at);
        }
        origin
    }

    fn malformed(&self, error: &toml::de::Error) -> ConfigError {
        let at = error.span().map_or(0, |span| span.start);
        let line = self.text.lines().nth(self.line(at) - 1).unwrap_or_default();
        let message = error.message().lines().collect::<Vec<_>>().join(", ");
        let detail = match line.split_once('=').map(|(key, _)| key.trim()) {
            None if line.trim() == "[class]" => "classes need double brackets: [[class]]".to_owned(),
            Some(key) if !key.is_empty() && !message.contains(key) => format!("{key}: {message}"),
            _ => message,
        };
        ConfigError::Invalid { origin: self.origin(at), detail: without_rust_types(detail) }
    }
}

/// Serde names the expected type as Rust does. This names it as the author of a TOML file would.
fn without_rust_types(message: String) -> String {
    let (found, expected) = match message.rsplit_once(", expected ") {
        Some((found, "u64" | "usize")) => (found, "a whole number of 0 or more, without quotes or a unit"),
        Some((found, "a sequence")) => (found, "a list in square brackets"),
        Some((found, "a boolean")) => (found, "true or false, without quotes"),
        _ => return message,
    };
    format!("{found}, expected {expected}")
}

/// Makes errors that say where a value comes from.
#[derive(Clone, Copy, Debug)]
pub(super) struct Source<'a> {
    pub(super) layers: &'a Layers,
    pub(super) origins: &'a BTreeMap<String, Origin>,
}

impl Source<'_> {
    /// Line number of the position `at` in its layer, from 1.
    pub(super) fn line(self, at: usize) -> usize {
        self.layers.at(at).line(at)
    }

    /// An error at the position `at`.
    pub(super) fn error(self, at: usize, detail: String) -> ConfigError {
        ConfigError::Invalid { origin: self.layers.at(at).origin(at), detail }
    }

    /// An error in the value of `key`, which a layer has.
    pub(super) fn invalid(self, key: &str, detail: String) -> ConfigError {
        ConfigError::Invalid { origin: self.origins[key].clone(), detail }
    }

    pub(super) fn check_range(
        self,
        key: &str,
        value: Option<u64>,
        range: RangeInclusive<u64>,
    ) -> Result<(), ConfigError> {
        let Some(value) = value.filter(|value| !range.contains(value)) else { return Ok(()) };
        let (low, high) = range.into_inner();
        Err(self.invalid(key, format!("{key} = {value} is out of range; choose {low} to {high}")))
    }
}

#[cfg(test)]
mod tests {
    use super::super::NodeConfig;
    use super::*;
    use serde_json::json;

    fn load(file: &str, variables: &[(&str, &str)], flags: &[(&str, &str)]) -> Result<NodeConfig, String> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("node.toml");
        std::fs::write(&path, file).unwrap();
        let mut overrides = Overrides::default();
        flags
            .iter()
            .try_for_each(|(key, value)| overrides.set("--set", key, value))
            .map_err(|error| error.to_string())?;
        let variables = [variables, &[(CONFIG_VARIABLE, path.to_str().unwrap())]].concat();
        let environment = |name: &str| variables.iter().find(|it| it.0 == name).map(|it| it.1.into());
        NodeConfig::load(None, overrides, environment).map_err(|error| error.to_string())
    }

    #[test]
    fn flag_overrides_variable_which_overrides_file() {
        let file = "[limits]\nstop_deadline_ms = 1\nadmissions_per_second = 1\ngoaway_spread_ms = 1\n";
        let variables = [
            ("MULTIBEAM_LIMITS_STOP_DEADLINE_MS", ""),
            ("MULTIBEAM_LIMITS_ADMISSIONS_PER_SECOND", "2"),
            ("MULTIBEAM_LIMITS_GOAWAY_SPREAD_MS", "2"),
        ];
        let config = load(file, &variables, &[("limits.goaway_spread_ms", "3")]).unwrap();
        assert_eq!(
            (
                config.limits.stop_deadline.as_millis(),
                config.shard.admissions_per_second,
                config.shard.goaway_spread.as_millis()
            ),
            (1, 2, 3)
        );
        let origin = |key: &str| config.sources[key].to_string();
        assert!(origin("limits.stop_deadline_ms").ends_with(".toml, line 2"));
        assert_eq!(origin("limits.admissions_per_second"), "MULTIBEAM_LIMITS_ADMISSIONS_PER_SECOND");
        assert_eq!(origin("limits.goaway_spread_ms"), "--set");
    }

    #[test]
    fn variables_hold_texts_lists_and_classes() {
        let value = |name: &str, text: &str| {
            let key = keys().into_iter().find(|key| key.name == name).unwrap();
            key.value(&load("[cluster]\nlisten = '127.0.0.1:1'", &[(&key.variable(), text)], &[]).unwrap())
        };
        for (name, text, expected) in [
            ("cluster.name", "7", json!("7")),
            ("auth.issuer", "a\"\nshards = 0", json!(["a\"\nshards = 0"])),
            ("auth.anonymous", "subscribe a b, publish c", json!("publish c, subscribe a b, manage admin")),
            ("cluster.join", "[::1]:2, 127.0.0.1:3", json!(["[::1]:2", "127.0.0.1:3"])),
            ("auth.keys", "['a,b', 'c']", json!(["a,b", "c"])),
            ("trusted_proxies", "10.0.0.0/8,::1", json!(["10.0.0.0/8", "::1/128"])),
        ] {
            assert_eq!(value(name, text), expected, "{name}");
        }
        assert_eq!(value("class", "[{pattern = 'a.*', partitions = 3}]")[0]["partitions"], 3);
    }

    #[test]
    fn errors_name_the_variable_or_the_flag() {
        for (name, text, part) in [
            ("MULTIBEAM_SHARDS", "two", "shards: invalid type"),
            ("MULTIBEAM_LIMITS_STOP_DEADLINE_MS", "0", "limits.stop_deadline_ms = 0 is out of range"),
            ("MULTIBEAM_CLUSTER_ADVERTISE", "host", "expected HOST:PORT"),
            ("MULTIBEAM_TLS_KEY", "a.key", "`certificate`"),
            ("MULTIBEAM_CLASS", "[{pattern = 'a', partitions = 0}]", "partitions must be"),
        ] {
            let error = load("shards = 2\n", &[(name, text)], &[("data_dir", "d")]).unwrap_err();
            assert!(error.starts_with(name), "{error}");
            assert!(error.contains(part), "{error}");
        }
        assert!(load("", &[], &[("listen", "x")]).unwrap_err().starts_with("--set: listen"));
        assert!(
            load("", &[], &[("stop_deadline_ms", "1")])
                .unwrap_err()
                .ends_with("mean limits.stop_deadline_ms?")
        );
    }

    #[test]
    fn unknown_variables_are_reported_except_those_of_kubernetes() {
        let names = "PATH MULTIBEAM_TOKEN MULTIBEAM_ADMIN MULTIBEAM_PORT MULTIBEAM_PORT_7400_TCP_ADDR \
                     MULTIBEAM_ADMIN_SERVICE_HOST MULTIBEAM_ANONYMOUS";
        let warnings = unknown_variables(names.split(' ').map(OsString::from));
        assert!(matches!(&warnings[..], [one] if one.ends_with("MULTIBEAM_AUTH_ANONYMOUS?")), "{warnings:?}");
    }
}
