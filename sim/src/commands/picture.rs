//! Writes the time-line of a run to a file.

use crate::run::Outcome;
use anyhow::{Context as _, Result};
use std::path::Path;

/// Writes the picture if `svg` is set.
///
/// # Errors
/// The file can't be written, or the run ended before anything was recorded.
pub(super) fn write(outcome: &Outcome, svg: Option<&Path>) -> Result<()> {
    let Some(path) = svg else { return Ok(()) };
    let timeline = outcome.timeline.as_ref().context("the run ended before anything was recorded")?;
    std::fs::write(path, timeline.svg()).with_context(|| path.display().to_string())?;
    eprintln!("drawn: {}", path.display());
    Ok(())
}
