//! Flame graphs: names the addresses of sampled stacks, and draws them as SVG.

mod svg;

pub use svg::{Heading, svg};

use super::Window;
use super::profile::Place;
use std::collections::BTreeMap;
use std::path::Path;

/// Frames outside this function are the same in all stacks.
const ROOT: &str = "drive_epoll";

const KERNEL: &str = "[kernel]";
const OFF_CPU: &str = "[waiting]";

/// The names of Multibeam's own functions begin with this.
const OWN_PREFIX: &str = "multibeam";

/// With fewer samples, a function that takes a tenth of the time may well appear half or twice as wide.
const SAMPLES_MIN: usize = 100;

/// Microseconds of each stack, whose frames are joined by `;`, outermost first.
pub type Folded = BTreeMap<String, u64>;

/// Names the functions of each sampled stack, and adds up the time of equal stacks. It reads the symbols of
/// this program, which takes up to seconds.
#[must_use]
pub fn fold(window: &Window) -> Folded {
    let mut names = BTreeMap::new();
    let mut folded = Folded::new();
    for (stack, us) in &window.stacks {
        let mut frames = Vec::new();
        for (at, address) in stack.addresses.iter().enumerate() {
            // All but the first are return addresses, and `resolve` looks one byte before its argument.
            let address = address + u64::from(at == 0);
            frames.extend_from_slice(names.entry(address).or_insert_with(|| functions(address)));
        }
        frames.truncate(frames.iter().rposition(|name| name.contains(ROOT)).map_or(usize::MAX, |at| at + 1));
        frames.reverse();
        frames.extend(match stack.place {
            Place::User => None,
            Place::Kernel => Some(KERNEL.to_owned()),
            Place::OffCpu => Some(OFF_CPU.to_owned()),
        });
        *folded.entry(frames.join(";")).or_default() += us;
    }
    backtrace::clear_symbol_cache();
    folded
}

/// The names of the functions at an address, including inlined ones, innermost first.
fn functions(address: u64) -> Vec<String> {
    let mut names = Vec::new();
    backtrace::resolve(address as *mut _, |symbol| {
        let name = symbol.name().map(|name| format!("{name:#}").replace(';', ","));
        names.extend(name.map(|name| with_module(without_arguments(name), symbol.filename())));
    });
    if names.is_empty() { vec!["[unknown]".to_owned()] } else { names }
}

/// Debug symbols name an inlined function `turn<Kernel>`, where a path would end with the name of the
/// function.
fn without_arguments(mut name: String) -> String {
    if name.ends_with('>') {
        name.truncate(name.find('<').filter(|at| *at > 0).unwrap_or(name.len()));
    }
    name
}

/// Debug symbols name an inlined function without its path, so the name of its source file takes the place of
/// the module.
fn with_module(name: String, file: Option<&Path>) -> String {
    let Some(file) = file.filter(|_| !name.contains("::")) else { return name };
    let is_library =
        file.iter().any(|part| ["rustc", "rustlib", "library", "registry"].iter().any(|it| part == *it));
    let is_own = !is_library && file.extension().is_some_and(|extension| extension == "rs");
    let module = file.file_stem().unwrap_or_default().to_string_lossy();
    if is_own { format!("{OWN_PREFIX}::{module}::{name}") } else { name }
}

impl Heading {
    /// The heading for the samples of the last `seconds`: those of the slowest iterations, or all.
    #[must_use]
    pub fn of(window: &Window, seconds: u64, is_p99: bool) -> Self {
        let Window { turns, samples, p99_us, .. } = *window;
        let title = if is_p99 {
            let p99_ms = p99_us as f64 / 1000.0;
            format!(
                "The slowest 1 % of {turns} event loop iterations in the last {seconds} s (longer than \
                 {p99_ms:.2} ms)"
            )
        } else {
            format!("All {turns} event loop iterations in the last {seconds} s")
        };
        let remedy =
            if is_p99 { "Try again under load, or look at all iterations." } else { "Try again under load." };
        let warning = (samples < SAMPLES_MIN).then(|| {
            format!(
                "Too few samples for a reliable graph: it has {samples} and needs at least {SAMPLES_MIN}. \
                 {remedy}"
            )
        });
        Self { title, warning }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::linux::monitor::Sampling;

    #[test]
    fn heading_warns_of_too_few_samples() {
        let warning = |samples| {
            let window = Window {
                sampling: Sampling::Complete,
                turns: 0,
                p99_us: 0,
                samples,
                stacks: BTreeMap::new(),
            };
            Heading::of(&window, 60, true).warning
        };
        assert!(warning(99).is_some_and(|warning| warning.contains("it has 99 and needs at least 100")));
        assert_eq!(warning(100), None);
    }

    #[test]
    fn inlined_function_of_this_program_is_named_after_its_file() {
        let name = |file| with_module("next".to_owned(), Some(Path::new(file)));
        assert_eq!(name("/src/node/src/shard/event_loop.rs"), "multibeam::event_loop::next");
        assert_eq!(name("/rustc/1a2b/library/core/src/iter/range.rs"), "next");
    }
}
