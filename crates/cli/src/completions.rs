//! `multibeam completions`: prints the completion script for a shell.

use super::Failure;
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

pub(super) fn completions(args: &CompletionsArgs) -> Result<(), Failure> {
    // `generate` panics if a write fails.
    let mut script = Vec::new();
    generate(args.shell, &mut super::command(), "multibeam", &mut script);
    Ok(std::io::stdout().write_all(&script).map_err(|error| format!("can't print the script: {error}"))?)
}
