//! Some check injects each mutation.

use multibeam_model::mutations::Mutation;
use std::fs;
use std::path::Path;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// Appends the code of the simulator and of all tests below `path`, which is relative to the root.
fn read_checks(path: &Path, code: &mut String) {
    let absolute = Path::new(ROOT).join(path);
    if absolute.is_dir() {
        fs::read_dir(absolute)
            .unwrap()
            .for_each(|entry| read_checks(&path.join(entry.unwrap().file_name()), code));
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        let text = fs::read_to_string(absolute).unwrap();
        let is_check = path.starts_with("sim") || path.with_extension("").iter().any(|part| part == "tests");
        code.push_str(if is_check { &text } else { text.split_once("mod tests {").unwrap_or_default().1 });
    }
}

#[test]
fn each_mutation_is_used_by_a_check() {
    let mut code = String::new();
    ["crates", "node", "sim"].into_iter().for_each(|folder| read_checks(Path::new(folder), &mut code));
    let used = code.split("Mutation::").filter_map(|rest| rest.split(|c: char| !c.is_alphanumeric()).next());
    let used: Vec<&str> = used.collect();
    let unused: Vec<_> = Mutation::ALL.iter().filter(|it| !used.contains(&&*format!("{it:?}"))).collect();
    assert!(unused.is_empty(), "no test injects {unused:?}");
}
