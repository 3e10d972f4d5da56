//! Checks the examples in documents: commands parse, configurations load, and output is what the program
//! prints.

use super::markdown::{CodeBlock, Document, assert_none, read, root};
use crate::command_line::{multibeam, scratch};
use clap::error::ErrorKind;
use multibeam_node::config::{ConfigError, NodeConfig, Overrides};

const CLASSES: &str = "docs/operations/topic-classes.md";
const TLS: &str = "docs/operations/tls.md";

fn code_blocks(languages: &[&str]) -> Vec<CodeBlock> {
    let blocks = Document::all().into_iter().flat_map(|document| document.code_blocks());
    blocks.filter(|block| languages.contains(&block.language.as_str())).collect()
}

/// Splits a line of shell code at its unquoted operators, and drops its comment.
fn simple_commands(line: &str) -> Vec<&str> {
    let mut commands = Vec::new();
    let mut start = 0;
    let mut quote = None;
    for (index, character) in line.char_indices() {
        match (quote, character) {
            (None, '\'' | '"') => quote = Some(character),
            (Some(open), _) if open == character => quote = None,
            (None, '#') if index == 0 || line[..index].ends_with(' ') => {
                commands.push(&line[start..index]);
                return commands;
            }
            (None, '|' | '&' | ';' | '(' | ')' | '<' | '>') => {
                let command = &line[start..index];
                commands.push(command.strip_suffix(" 2").unwrap_or(command));
                start = index + 1;
            }
            _ => {}
        }
    }
    commands.push(&line[start..]);
    commands
}

/// The words of each call of `multibeam` in shell code.
fn calls(code: &str) -> Vec<Vec<String>> {
    let code = code.replace("\\\n", " ");
    let is_prefix = |word: &String| ["$", "sudo", "do"].contains(&word.as_str()) || word.contains('=');
    let commands = code.lines().flat_map(simple_commands).filter_map(shlex::split);
    let commands = commands.map(|words| words.into_iter().skip_while(is_prefix).collect::<Vec<_>>());
    commands
        .filter(|words| words.first().is_some_and(|it| it.rsplit('/').next() == Some("multibeam")))
        .collect()
}

fn parse_error(call: &[String]) -> Option<String> {
    let error = multibeam::command().try_get_matches_from(call).err()?;
    let text = error.to_string();
    let is_expected = match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => true,
        // The value is a shell variable, or a file that the reader has and this test has not.
        ErrorKind::ValueValidation => text.contains('$') || text.contains("No such file"),
        _ => false,
    };
    (!is_expected).then(|| format!("{}: {}", call.join(" "), text.lines().next().unwrap()))
}

/// This covers the examples of `--help` too, because `docs/reference/commands.md` has them.
#[test]
fn commands_parse() {
    let mut problems = Vec::new();
    for CodeBlock { location, language, mut code } in code_blocks(&["", "sh", "bash", "console"]) {
        if language == "console" {
            // Lines without a prompt are output.
            let joined = code.replace("\\\n", " ");
            code = joined.split_inclusive('\n').filter(|line| line.starts_with("$ ")).collect();
        }
        let errors = calls(&code).into_iter().filter_map(|call| parse_error(&call));
        problems.extend(errors.map(|error| format!("{location}: {error}")));
    }
    assert_none(&problems);
}

#[test]
fn calls_are_found_in_shell_code() {
    let code = "A=$(multibeam token 42) # multibeam no\nls | B=1 bin/multibeam sub \\\n 'a.>' 2>log &\n";
    assert_eq!(calls(code), [["multibeam", "token", "42"], ["bin/multibeam", "sub", "a.>"]]);
}

/// Most examples show only a few keys, so the checks that span several settings do not apply.
#[test]
fn configurations_load() {
    let directory = scratch("documents-configurations");
    let path = directory.join("example.toml");
    let mut problems = Vec::new();
    for block in code_blocks(&["toml"]).iter().filter(|block| !block.code.contains("dependencies]")) {
        std::fs::write(&path, &block.code).unwrap();
        if let Err(ConfigError::Invalid { detail, .. }) =
            NodeConfig::load(Some(&path), Overrides::default(), |_| None)
        {
            problems.push(format!("{}: {detail}", block.location));
        }
    }
    std::fs::remove_dir_all(directory).unwrap();
    assert_none(&problems);
}

fn printed_by(args: &[&str]) -> String {
    let output = multibeam(args).current_dir(root()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[track_caller]
fn assert_shown(document: &str, text: &str) {
    assert!(read(document).contains(text), "{document} should have\n{text}");
}

#[test]
fn class_tables_match_the_command() {
    assert_shown(CLASSES, &printed_by(&["classes"]));
    assert_shown(CLASSES, &printed_by(&["classes", "--config", "deploy/multibeam.toml"]));
    assert_shown(CLASSES, &printed_by(&["classes", "user.42.msg", "chat.room"]));
}

#[test]
fn example_classes_match_the_file() {
    let file = read("deploy/multibeam.toml");
    let (second_class, _) = file.match_indices("[[class]]").nth(1).unwrap();
    assert_shown(CLASSES, &file[second_class..]);
}

#[test]
fn link_configuration_matches_init_ca() {
    let directory = scratch("documents-ca").canonicalize().unwrap();
    let out = directory.to_str().unwrap();
    let printed = printed_by(&["cluster", "init-ca", "--out", out, "--node", "node-1"]);
    std::fs::remove_dir_all(out).unwrap();
    let section = &printed[printed.find("[cluster.tls]").unwrap()..];
    assert_shown(TLS, &section.replace(out, "/etc/multibeam"));
}
