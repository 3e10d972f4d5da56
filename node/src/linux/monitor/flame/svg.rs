//! Draws a flame graph as a self-contained SVG image, with a heading and a legend.

use super::{Folded, KERNEL, OFF_CPU, OWN_PREFIX};
use std::collections::BTreeMap;
use std::fmt::Write;

/// In pixels.
const WIDTH: f64 = 1200.0;
const MARGIN: f64 = 16.0;
const ROW: usize = 22;
const CHARACTER: f64 = 7.3;
const LABEL_PADDING: f64 = 5.0;
const FRAME_MIN: f64 = 3.0;

/// A label that would have to be cut to fewer characters says nothing, and is left out.
const LABEL_CHARACTERS_MIN: usize = 6;

const HOW_TO_READ: &str = "Each box is a function, and the boxes below it are the functions that it calls. \
    A wider box took more time.";

const STYLE: &str = "
text { font: 13px system-ui, sans-serif; fill: #171b24 }
g text { font: 12px ui-monospace, Menlo, Consolas, monospace; pointer-events: none }
.page { fill: #fff } .title { font-size: 16px; font-weight: 600 } \
.note { fill: #5b6474 } .warning { fill: #8a5300; font-weight: 600 }
.own { fill: #f9c08a } .library { fill: #dfe2e9 } .kernel { fill: #a5ddb8 } .waiting { fill: #a9c4fb }
@media (prefers-color-scheme: dark) {
  text { fill: #e7eaf0 } .page { fill: #161a22 } .note { fill: #9aa3b4 } .warning { fill: #f0b95a }
  .own { fill: #8a4a17 } .library { fill: #39414f } .kernel { fill: #1f6540 } .waiting { fill: #2d4d9b }
}
";

/// Whose code a frame is, which decides its color.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Own,
    Library,
    Kernel,
    Waiting,
}

impl Kind {
    const ALL: [Self; 4] = [Self::Own, Self::Library, Self::Kernel, Self::Waiting];

    fn of(name: &str) -> Self {
        match name {
            KERNEL => Self::Kernel,
            OFF_CPU => Self::Waiting,
            _ if name.trim_start_matches('<').starts_with(OWN_PREFIX) => Self::Own,
            _ => Self::Library,
        }
    }

    /// The CSS class, and the text in the legend.
    const fn class_and_legend(self) -> (&'static str, &'static str) {
        match self {
            Self::Own => ("own", "Multibeam"),
            Self::Library => ("library", "Libraries"),
            Self::Kernel => ("kernel", "Kernel (system calls)"),
            Self::Waiting => ("waiting", "Waiting for a lock, a disk or a CPU"),
        }
    }
}

/// The text above the graph.
#[derive(Debug, Default)]
pub struct Heading {
    pub title: String,
    /// Why the graph may mislead.
    pub warning: Option<String>,
}

#[derive(Default)]
struct Frame<'a> {
    us: u64,
    callees: BTreeMap<&'a str, Frame<'a>>,
}

/// Draws the graph, in which callers are above their callees. Each frame has its full name and its time as a
/// tooltip. Frames that are too narrow are left out with their callees.
#[must_use]
pub fn svg(folded: &Folded, heading: &Heading) -> String {
    let mut root = Frame::default();
    for (stack, us) in folded {
        root.us += us;
        shown_frames(stack).into_iter().fold(&mut root, |caller, name| {
            let frame = caller.callees.entry(name).or_default();
            frame.us += us;
            frame
        });
    }
    let mut body = String::new();
    let top = draw_heading(&mut body, heading);
    let mut bottom = top;
    let mut open = vec![(&root, MARGIN, top)];
    while let Some((caller, mut x, y)) = open.pop() {
        for (name, frame) in &caller.callees {
            let share = frame.us as f64 / root.us.max(1) as f64;
            let width = share * (WIDTH - 2.0 * MARGIN);
            if width >= FRAME_MIN {
                draw_frame(&mut body, name, frame.us, share, x, y, width);
                open.push((frame, x, y + ROW));
                bottom = bottom.max(y + ROW);
            }
            x += width;
        }
    }
    let height = bottom + MARGIN as usize;
    format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='{WIDTH}' height='{height}' viewBox='0 0 {WIDTH} \
         {height}'>\n<style>{STYLE}</style>\n<rect class='page' width='100%' \
         height='100%'/>\n{body}</svg>\n"
    )
}

/// Leaves out the frames that only add depth: closures, and library code between two of Multibeam's
/// functions, such as iterators. Of the library code at the end of a stack, the function that was called and
/// the one that ran remain.
fn shown_frames(stack: &str) -> Vec<&str> {
    let mut frames: Vec<&str> = stack.split(';').map(without_closures).collect();
    frames.dedup();
    let Some(last_own) = frames.iter().rposition(|name| Kind::of(name) == Kind::Own) else { return frames };
    let last_library = frames.iter().rposition(|name| Kind::of(name) == Kind::Library);
    let is_shown = |(at, name): &(usize, &str)| {
        Kind::of(name) != Kind::Library
            || *at == last_own + 1
            || (*at > last_own && Some(*at) == last_library)
    };
    let mut shown: Vec<&str> =
        frames.into_iter().enumerate().filter(is_shown).map(|(_, name)| name).collect();
    shown.dedup();
    shown
}

/// `run::{{closure}}` and `run::{closure#0}` are parts of `run`.
fn without_closures(name: &str) -> &str {
    name.find("::{").map_or(name, |at| &name[..at])
}

/// Draws the title, the warning and the legend. Returns where the graph begins.
fn draw_heading(out: &mut String, Heading { title, warning }: &Heading) -> usize {
    let lines =
        [("title", Some(title.as_str())), ("warning", warning.as_deref()), ("note", Some(HOW_TO_READ))];
    let mut y = 6;
    for (class, text) in lines.into_iter().filter_map(|(class, text)| Some((class, text?))) {
        y += ROW;
        let _ = writeln!(out, "<text class='{class}' x='{MARGIN}' y='{y}'>{}</text>", escape(text));
    }
    let mut x = MARGIN;
    for (class, text) in Kind::ALL.map(Kind::class_and_legend) {
        let _ = writeln!(
            out,
            "<rect class='{class}' x='{x:.0}' y='{}' width='14' height='14' rx='3'/><text x='{:.0}' \
             y='{}'>{text}</text>",
            y + 14,
            x + 20.0,
            y + 26
        );
        x += 44.0 + CHARACTER * text.len() as f64;
    }
    y + 2 * ROW
}

fn draw_frame(out: &mut String, name: &str, us: u64, share: f64, x: f64, y: usize, width: f64) {
    let (class, _) = Kind::of(name).class_and_legend();
    let label = label(name, ((width - 2.0 * LABEL_PADDING) / CHARACTER) as usize);
    let _ = writeln!(
        out,
        "<g><title>{} ({:.1} ms, {:.1} %)</title><rect class='{class}' x='{x:.1}' y='{y}' width='{:.1}' \
         height='{}' rx='2'/><text x='{:.1}' y='{}'>{}</text></g>",
        escape(name),
        us as f64 / 1000.0,
        100.0 * share,
        width - 1.0,
        ROW - 1,
        x + LABEL_PADDING,
        y + 15,
        escape(&label),
    );
}

/// The first of these that fits: `Type::function`, `function`, `funct…`, nothing.
fn label(name: &str, characters_max: usize) -> String {
    let path = plain_path(name);
    let mut segments = path.rsplit("::").filter(|segment| !segment.is_empty());
    let function = segments.next().unwrap_or_default();
    let qualified = segments.next().map(|owner| format!("{owner}::{function}"));
    let fitting =
        qualified.into_iter().chain([function.to_owned()]).find(|it| it.chars().count() <= characters_max);
    match fitting {
        Some(label) => label,
        None if characters_max < LABEL_CHARACTERS_MIN => String::new(),
        None => function.chars().take(characters_max - 1).chain(['…']).collect(),
    }
}

/// Removes generic arguments and traits: `<a::Type<T> as b::Trait>::function` becomes `a::Type::function`.
fn plain_path(name: &str) -> String {
    let mut path = String::new();
    let mut depth = 0_usize;
    let mut in_trait = false;
    // The depth of the brackets at which the type stands.
    let mut kept_depth = usize::from(name.starts_with('<'));
    for (at, character) in name.char_indices() {
        match character {
            '<' => depth += 1,
            '>' if name[..at].ends_with('-') => {}
            '>' => {
                depth = depth.saturating_sub(1);
                if depth < kept_depth {
                    kept_depth = depth;
                    in_trait = false;
                }
            }
            _ if depth > kept_depth || in_trait => {}
            _ if name[at..].starts_with(" as ") => in_trait = true,
            _ => path.push(character),
        }
    }
    path
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_as_wide_as_their_time() {
        let folded = [("a;<B>::b", 3000), ("a;c", 1000)].map(|(stack, us)| (stack.to_owned(), us)).into();
        let svg = svg(&folded, &Heading::default());
        for frame in [
            "a (4.0 ms, 100.0 %)</title><rect class='library' x='16.0' y='94' width='1167.0'",
            "&lt;B&gt;::b (3.0 ms, 75.0 %)</title><rect class='library' x='16.0' y='116' width='875.0'",
            "c (1.0 ms, 25.0 %)</title><rect class='library' x='892.0' y='116' width='291.0'",
        ] {
            assert!(svg.contains(frame), "{frame} is not in {svg}");
        }
    }

    #[test]
    fn image_has_the_warning_and_a_legend_of_all_colors() {
        let svg = svg(&Folded::new(), &Heading { title: String::new(), warning: Some("Too few".to_owned()) });
        for text in ["Too few", "Multibeam", "Libraries", "Kernel", "Waiting"] {
            assert!(svg.contains(&format!("'>{text}")), "{text} is not in {svg}");
        }
    }

    #[test]
    fn label_is_the_most_specific_name_that_fits() {
        let name = "<multibeam_node::shard::EventLoop<K, fn() -> u8> as core::ops::Drop>::flush_output";
        let labels = [40, 20, 8, 5].map(|characters_max| label(name, characters_max));
        assert_eq!(labels, ["EventLoop::flush_output", "flush_output", "flush_o…", ""]);
        assert_eq!(label("multibeam_node::shard::EventLoop<K>::turn", 40), "EventLoop::turn");
    }

    #[test]
    fn closures_and_library_code_between_own_functions_are_hidden() {
        let stack = "multibeam::a;core::fold;multibeam::a::{{closure}};multibeam::b;\
                     std::write;std::inner;libc::send;[kernel]";
        assert_eq!(
            shown_frames(stack),
            ["multibeam::a", "multibeam::b", "std::write", "libc::send", "[kernel]"]
        );
    }
}
