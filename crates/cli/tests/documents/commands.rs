//! Generates `docs/reference/commands.md` from the definitions of the command line.

use super::markdown::{escape, sentence, table};
use clap::{Arg, Command};

/// An overview, followed by a section for each command.
pub(super) fn all() -> String {
    let mut program = multibeam::command();
    program.build();
    let overview = subcommands(&program).map(|command| {
        let name = command.get_name();
        [format!("[`{name}`](#multibeam-{name})"), sentence(&command.get_about().unwrap().to_string())]
    });
    let mut blocks = vec![table(["Command", "Purpose"], overview)];
    subcommands(&program).for_each(|command| describe(command, "##", &mut blocks));
    blocks.iter().map(|block| block.trim_end()).collect::<Vec<_>>().join("\n\n")
}

fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|command| !command.is_hide_set() && command.get_name() != "help")
}

fn describe(command: &Command, heading: &str, blocks: &mut Vec<String>) {
    blocks.push(format!("{heading} {}", command.get_bin_name().unwrap()));
    let about = command.get_long_about().or(command.get_about()).unwrap().to_string();
    blocks.extend(about.split("\n\n").map(sentence));
    let usage = command.clone().render_usage().to_string();
    let usage: Vec<&str> = usage.trim_start_matches("Usage:").lines().map(str::trim).collect();
    blocks.push(format!("```text\n{}\n```", usage.join("\n")));
    let arguments = command.get_arguments().filter(|arg| !arg.is_hide_set() && arg.get_id() != "help");
    let rows: Vec<_> = arguments.map(argument).collect();
    if !rows.is_empty() {
        blocks.push(table(["Argument", "Description"], rows));
    }
    if let Some(text) = command.get_after_long_help().or(command.get_after_help()) {
        after_help(&text.to_string(), blocks);
    }
    subcommands(command).for_each(|command| describe(command, "###", blocks));
}

fn argument(arg: &Arg) -> [String; 2] {
    let short = arg.get_short().map(|short| format!("`-{short}`, ")).unwrap_or_default();
    let mut help =
        sentence(&arg.get_long_help().or(arg.get_help()).map(ToString::to_string).unwrap_or_default());
    if arg.get_action().takes_values() {
        let values: Vec<_> =
            arg.get_possible_values().iter().map(|it| format!("`{}`", it.get_name())).collect();
        if !values.is_empty() {
            help = format!("{help} One of {}.", values.join(", "));
        }
        if let [default] = arg.get_default_values() {
            help = format!("{help} Default: `{}`.", default.display());
        }
    }
    [format!("{short}`{arg}`"), help]
}

/// Indented lines become a code block, and other lines a paragraph.
fn after_help(text: &str, blocks: &mut Vec<String>) {
    let is_indented = |line: &str| line.starts_with("  ");
    for paragraph in text.split("\n\n") {
        let lines: Vec<&str> = paragraph.lines().collect();
        for lines in lines.chunk_by(|a, b| is_indented(a) == is_indented(b)) {
            if !is_indented(lines[0]) {
                blocks.push(escape(&lines.join(" ")));
                continue;
            }
            let code: Vec<&str> = lines.iter().map(|line| &line[2..]).collect();
            let language = if paragraph.starts_with("Example") { "sh" } else { "text" };
            blocks.push(format!("```{language}\n{}\n```", code.join("\n")));
        }
    }
}
