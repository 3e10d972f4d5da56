//! Flame graphs: names the addresses of sampled stacks, and draws them as SVG.

use super::Window;
use super::profile::Place;
use multibeam_proto::stable_hash;
use std::collections::BTreeMap;
use std::fmt::Write;

/// Frames outside this function are the same in all stacks.
const ROOT: &str = "drive_epoll";

const KERNEL: &str = "[kernel]";
const OFF_CPU: &str = "[waiting]";

/// In pixels.
const WIDTH: f64 = 1200.0;
const ROW: usize = 17;
const HEAD: usize = 34;
const CHARACTER: f64 = 6.7;
const FRAME_MIN: f64 = 0.5;

/// Microseconds of each stack, whose frames are joined by `;`, outermost first.
pub type Folded = BTreeMap<String, u64>;

/// Reads the symbols of this program, which takes up to seconds.
#[must_use]
pub fn fold(window: &Window) -> Folded {
    let (mut names, mut folded) = (BTreeMap::new(), Folded::new());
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
        names.extend(name.map(without_arguments));
    });
    if names.is_empty() { vec!["[unknown]".to_owned()] } else { names }
}

/// Debug symbols name an inlined function `turn<Kernel>`, where a path would end with the name of the function.
fn without_arguments(mut name: String) -> String {
    if name.ends_with('>') {
        name.truncate(name.find('<').filter(|at| *at > 0).unwrap_or(name.len()));
    }
    name
}

#[derive(Default)]
struct Frame<'a> {
    us: u64,
    callees: BTreeMap<&'a str, Frame<'a>>,
}

/// Callers are above their callees. Each frame has its full name and its time as a tooltip.
#[must_use]
pub fn svg(folded: &Folded, title: &str) -> String {
    let mut root = Frame::default();
    for (stack, us) in folded {
        root.us += us;
        stack.split(';').fold(&mut root, |caller, name| {
            let frame = caller.callees.entry(name).or_default();
            frame.us += us;
            frame
        });
    }
    let (mut frames, mut rows, mut open) = (String::new(), 0, vec![(&root, 0.0, 0)]);
    while let Some((caller, mut x, row)) = open.pop() {
        for (name, frame) in &caller.callees {
            let width = WIDTH * frame.us as f64 / root.us.max(1) as f64;
            if width >= FRAME_MIN {
                draw(&mut frames, name, frame.us, (x, HEAD + row * ROW, width));
                open.push((frame, x, row + 1));
                rows = rows.max(row + 1);
            }
            x += width;
        }
    }
    let (height, title) = (HEAD + rows * ROW + 4, escape(title));
    format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='{WIDTH}' height='{height}' viewBox='0 0 {WIDTH} {height}' \
         font-family='monospace' font-size='11'>\n<rect width='100%' height='100%' fill='#fff'/>\n\
         <text x='4' y='20' font-family='sans-serif' font-size='14'>{title}</text>\n{frames}</svg>\n"
    )
}

fn draw(out: &mut String, name: &str, us: u64, (x, y, width): (f64, usize, f64)) {
    let shade = stable_hash(name.as_bytes()) % 30;
    let color = match name {
        OFF_CPU => "hsl(210,85%,70%)".to_owned(),
        KERNEL => "hsl(130,45%,68%)".to_owned(),
        _ if name.contains("multibeam") => format!("hsl({},90%,68%)", 12 + shade),
        _ => format!("hsl({},55%,80%)", 30 + shade),
    };
    // The label is cut at its front, because the end of a path is more specific.
    let fitting = ((width - 6.0) / CHARACTER) as usize;
    let mut starts = std::iter::once(0).chain(name.match_indices("::").map(|(at, _)| at + 2));
    let start = starts.find(|start| name.len() - start <= fitting).or(name.rfind("::").map(|at| at + 2));
    let label: String =
        name[start.unwrap_or(0)..].chars().take(if fitting < 3 { 0 } else { fitting }).collect();
    let _ = writeln!(
        out,
        "<g><title>{} ({:.1} ms, {:.1} %)</title><rect x='{x:.1}' y='{y}' width='{width:.1}' height='{}' fill='{color}' \
         stroke='#fff' stroke-width='.5'/><text x='{:.1}' y='{}'>{}</text></g>",
        escape(name),
        us as f64 / 1000.0,
        100.0 * width / WIDTH,
        ROW - 1,
        x + 3.0,
        y + 12,
        escape(&label),
    );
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
        let svg = svg(&folded, "");
        for frame in [
            "a (4.0 ms, 100.0 %)</title><rect x='0.0' y='34' width='1200.0'",
            "&lt;B&gt;::b (3.0 ms, 75.0 %)</title><rect x='0.0' y='51' width='900.0'",
            "c (1.0 ms, 25.0 %)</title><rect x='900.0' y='51' width='300.0'",
        ] {
            assert!(svg.contains(frame), "{frame} is not in {svg}");
        }
    }
}
