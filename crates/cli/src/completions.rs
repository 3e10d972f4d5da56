//! `multibeam completions`: prints the completion script for a shell.

use anyhow::{Context as _, Result};
use clap::Args;
use clap_complete::{Shell, generate};
use std::io::Write;

const EXAMPLES: &str = "Examples:
  multibeam completions bash > ~/.local/share/bash-completion/completions/multibeam
  multibeam completions fish > ~/.config/fish/completions/multibeam.fish";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct CompletionsArgs {
    /// The shell to print the script for.
    shell: Shell,
}

pub(super) fn completions(args: &CompletionsArgs) -> Result<()> {
    // `generate` panics if a write fails.
    let mut script = Vec::new();
    generate(args.shell, &mut super::command(), "multibeam", &mut script);
    std::io::stdout().write_all(&script).context("can't print the script")
}
