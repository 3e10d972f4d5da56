//! Gives the paths of the configuration a meaning that does not depend on the working directory.
//!
//! A relative path in a file is relative to the folder of that file, and `~` is the home directory wherever
//! it is given.

use std::path::{Path, PathBuf};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

const DATA_DIR: &str = "data_dir";

/// The file of the consensus, which each data directory in use has. Without it, the messages belong to no
/// cluster.
pub const CONSENSUS_FILE: &str = "consensus";

/// The keys whose values are paths, or lists of them.
const PATH_KEYS: [&str; 13] = [
    DATA_DIR,
    "auth.keys",
    "auth.limited_key.file",
    "auth.jwks_ca",
    "auth.url_ca",
    "auth.password_file",
    "auth.acl_file",
    "tls.certificate",
    "tls.key",
    "tls.client_ca",
    "cluster.tls.ca",
    "cluster.tls.certificate",
    "cluster.tls.key",
];

/// What the paths of one layer are relative to.
#[derive(Clone, Copy)]
pub(super) struct Bases<'a> {
    /// `None` for the working directory.
    pub(super) folder: Option<&'a Path>,
    pub(super) home: Option<&'a Path>,
}

/// A path that can't be used: its position in the configuration, and the reason.
pub(super) struct BadPath {
    pub(super) at: usize,
    pub(super) detail: String,
}

/// Resolves all paths in the section with this name. `bases_at` tells the bases for a position.
pub(super) fn resolve_all<'a>(
    table: &mut DeTable<'_>,
    section: &str,
    bases_at: &impl Fn(usize) -> Bases<'a>,
) -> Result<(), BadPath> {
    table.iter_mut().try_for_each(|(name, value)| {
        let key = if section.is_empty() { name.to_string() } else { format!("{section}.{name}") };
        resolve_value(value, &key, bases_at)
    })
}

fn resolve_value<'a>(
    value: &mut Spanned<DeValue<'_>>,
    key: &str,
    bases_at: &impl Fn(usize) -> Bases<'a>,
) -> Result<(), BadPath> {
    let at = value.span().start;
    let value = value.get_mut();
    if let DeValue::Table(table) = value {
        resolve_all(table, key, bases_at)?;
    } else if let DeValue::Array(items) = value {
        items.iter_mut().try_for_each(|item| resolve_value(item, key, bases_at))?;
    } else if let DeValue::String(text) = value
        && PATH_KEYS.contains(&key)
    {
        let path = bases_at(at).resolve(key, Path::new(&**text));
        let path = path.map_err(|reason| BadPath { at, detail: format!("{key}: {reason}") })?;
        *text = path.to_string_lossy().into_owned().into();
    }
    Ok(())
}

impl Bases<'_> {
    fn resolve(self, key: &str, given: &Path) -> Result<PathBuf, String> {
        let resolved = match (given.strip_prefix("~"), self.home) {
            (Ok(rest), Some(home)) => home.join(rest),
            _ if given.to_string_lossy().starts_with('~') => {
                return Err(format!(
                    "{} can't be expanded, because only ~/ is, and only if HOME is set; use an absolute path",
                    given.display()
                ));
            }
            _ => self.folder.map_or_else(|| given.to_owned(), |folder| folder.join(given)),
        };
        // Earlier versions took every such path as relative to the working directory.
        let is_used =
            |path: &Path| if key == DATA_DIR { path.join(CONSENSUS_FILE).exists() } else { path.exists() };
        if is_used(given) && !is_used(&resolved) {
            let found = std::path::absolute(given).unwrap_or_else(|_| given.to_owned());
            return Err(format!(
                "{} means {}, which has no data, while {} has; move that there, or name it by its absolute path",
                given.display(),
                resolved.display(),
                found.display()
            ));
        }
        Ok(resolved)
    }
}

#[cfg(test)]
mod tests {
    use crate::config::{NodeConfig, Overrides};
    use std::path::{Path, PathBuf};

    fn load(folder: &Path, text: &str, data_dir: Option<&str>) -> Result<NodeConfig, String> {
        let file = folder.join("node.toml");
        std::fs::write(&file, text).unwrap();
        let mut overrides = Overrides::default();
        data_dir.inspect(|path| overrides.set("--data-dir", "data_dir", path).unwrap());
        let environment = |name: &str| (name == "HOME").then(|| "/home/ada".into());
        NodeConfig::load(Some(&file), overrides, environment).map_err(|error| error.to_string())
    }

    #[test]
    fn paths_in_a_file_are_relative_to_it_and_those_of_options_are_not() {
        let folder = tempfile::tempdir().unwrap();
        let text = "data_dir = 'data'\n[auth]\nkeys = ['a.key', '/b.key', '~/c.key']\n\
                    [[auth.limited_key]]\nfile = 'd.key'\n";
        let config = load(folder.path(), text, None).unwrap();
        assert_eq!(config.data_dir, folder.path().join("data"));
        assert_eq!(
            config.auth.key_files,
            [folder.path().join("a.key"), "/b.key".into(), "/home/ada/c.key".into()]
        );
        assert_eq!(config.auth.limited_keys[0].file, folder.path().join("d.key"));
        for (option, path) in [("other", "other"), ("~/other", "/home/ada/other")] {
            assert_eq!(load(folder.path(), text, Some(option)).unwrap().data_dir, PathBuf::from(path));
        }
    }

    #[test]
    fn path_that_can_not_be_expanded_or_has_meant_something_else_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let error = load(folder.path(), "\ndata_dir = '~bob/data'", None).unwrap_err();
        assert!(error.contains("line 2") && error.contains("absolute path"), "{error}");
        // The tests run in the folder of their package.
        let error = load(folder.path(), "[auth]\nkeys = ['Cargo.toml']", None).unwrap_err();
        assert!(error.contains("auth.keys") && error.contains("node/Cargo.toml has"), "{error}");
    }
}
