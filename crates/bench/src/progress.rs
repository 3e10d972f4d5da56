//! Progress on the standard error: a bar on a terminal, else one line for each case.

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use std::io::IsTerminal;

pub(crate) struct ProgressDisplay {
    bar: ProgressBar,
    is_terminal: bool,
}

impl ProgressDisplay {
    pub(crate) fn new() -> Self {
        let is_terminal = std::io::stderr().is_terminal();
        let target = if is_terminal { ProgressDrawTarget::stderr() } else { ProgressDrawTarget::hidden() };
        let bar = ProgressBar::with_draw_target(Some(1), target);
        if let Ok(style) = ProgressStyle::with_template("{prefix}: {msg} {wide_bar} {elapsed}") {
            bar.set_style(style);
        }
        Self { bar, is_terminal }
    }

    /// A case begins, which takes about this long.
    pub(crate) fn case(&self, name: &str, seconds: f64) {
        self.say(&format!("{name}: about {seconds:.0} s"));
        self.bar.set_prefix(name.to_owned());
        self.bar.set_message("starting");
        self.bar.reset();
    }

    /// Prints a line that stays.
    pub(crate) fn say(&self, line: &str) {
        if self.is_terminal {
            self.bar.println(line);
        } else {
            eprintln!("{line}");
        }
    }

    pub(crate) fn connecting(&self, name: &str, clients: u64, goal: usize) {
        self.step(format!("connecting to {name}"), clients as usize, goal);
    }

    pub(crate) fn pair(&self, pair: usize, pairs: usize) {
        self.step(format!("pair {} of {pairs}", pair + 1), pair, pairs);
    }

    pub(crate) fn run(&self, run: usize, runs: usize) {
        self.step(format!("run {} of {runs}", run + 1), run, runs);
    }

    fn step(&self, message: String, at: usize, goal: usize) {
        self.bar.set_message(message);
        self.bar.set_length(goal as u64);
        self.bar.set_position(at as u64);
    }
}

impl Drop for ProgressDisplay {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
