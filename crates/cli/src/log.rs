//! Logging of a node: one line for each state change, on standard error, as text or JSON.

use clap::{Args, ValueEnum};
use tracing::Level;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

/// Directives that replace the default filter, such as `info,multibeam_node::control=debug`.
const VARIABLE: &str = "RUST_LOG";

#[derive(Clone, Copy, Debug, Args)]
pub(super) struct LogArgs {
    /// Least severe level to log: error, warn, info, debug or trace [default: $RUST_LOG, or info].
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<Level>,
    /// Format of the log on standard error.
    #[arg(long, value_name = "FORMAT", value_enum, default_value_t = Format::Text)]
    log_format: Format,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    Text,
    Json,
}

impl LogArgs {
    /// Installs the subscriber of this process.
    ///
    /// # Errors
    /// `RUST_LOG` is malformed and `--log-level` does not replace it.
    pub(super) fn install(self) -> Result<(), String> {
        let directives = std::env::var(VARIABLE).ok().filter(|text| !text.is_empty());
        let targets = targets(self.log_level, directives.as_deref())?;
        let warnings = tracing_subscriber::fmt::layer().with_ansi(false).with_target(false).with_level(false);
        let warnings = warnings.with_writer(multibeam_node::linux::monitor::warnings::Writer::default);
        let registry =
            tracing_subscriber::registry().with(targets).with(warnings.with_filter(LevelFilter::WARN));
        let lines = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(std::io::stderr);
        let installed = match self.log_format {
            Format::Text => registry.with(lines.with_target(false)).try_init(),
            Format::Json => registry.with(lines.json().flatten_event(true)).try_init(),
        };
        installed.map_err(|error| format!("can't start logging: {error}"))
    }
}

/// `level` applies to this project's crates. Libraries are silent by default: the consensus library alone logs an error
/// for each attempt to reach a stopped peer.
fn targets(level: Option<Level>, directives: Option<&str>) -> Result<Targets, String> {
    match (level, directives) {
        (None, Some(text)) => {
            text.parse().map_err(|error| format!("{VARIABLE}={text} is malformed: {error}"))
        }
        (level, _) => {
            let own = level.unwrap_or(Level::INFO);
            Ok(Targets::new()
                .with_target("multibeam", own)
                .with_target(multibeam_node::http::AUDIT_TARGET, Level::INFO))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_level_applies_to_own_crates_and_wins_over_the_variable() {
        let default = targets(None, None).unwrap();
        assert!(default.would_enable("multibeam_node::control", &Level::INFO));
        assert!(!default.would_enable("multibeam_node::control", &Level::DEBUG));
        assert!(!default.would_enable("hyper::client", &Level::ERROR));
        let variable = targets(None, Some("warn,multibeam_node::peer=debug")).unwrap();
        assert!(variable.would_enable("multibeam_node::peer::links", &Level::DEBUG));
        assert!(!variable.would_enable("multibeam_node::run", &Level::INFO));
        let both = targets(Some(Level::DEBUG), Some("off")).unwrap();
        assert!(both.would_enable("multibeam_node::run", &Level::DEBUG));
        assert!(targets(None, Some("multibeam=loud")).unwrap_err().contains("RUST_LOG=multibeam=loud"));
    }
}
