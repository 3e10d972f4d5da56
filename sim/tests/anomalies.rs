//! The table of allowed anomalies in the documents is the one in the code, and each allowed anomaly cites a
//! sentence that the guarantees have.

use multibeam_sim::oracles::Anomaly;
use std::fmt::Write as _;

const SIMULATION: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/internals/simulation.md");
const GUARANTEES: [&str; 2] = [
    concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/guarantees.md"),
    concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/guarantees-in-detail.md"),
];
const HEAD: &str = "| Name | Oracles | In production plans | Anomaly and fact | Permitted by |\n\
    | --- | --- | --- | --- | --- |\n";

#[test]
fn each_anomaly_cites_the_guarantees() {
    let guarantees = GUARANTEES.map(|page| std::fs::read_to_string(page).unwrap()).concat();
    let guarantees = guarantees.split_whitespace().collect::<Vec<_>>().join(" ");
    for kind in Anomaly::KINDS {
        assert!(guarantees.contains(kind.permitted_by), "the guarantees lack the sentence of {}", kind.name);
    }
}

/// With the environment variable `UPDATE_DOCUMENTS`, it writes the table.
#[test]
fn table_of_anomalies_matches_the_code() {
    let mut rows = String::new();
    for kind in Anomaly::KINDS {
        let in_production = if kind.in_production { "yes" } else { "no" };
        writeln!(
            rows,
            "| `{}` | {} | {in_production} | {} | \"{}\" |",
            kind.name,
            kind.oracles,
            kind.description(),
            kind.permitted_by
        )
        .unwrap();
    }
    let document = std::fs::read_to_string(SIMULATION).unwrap();
    let (before, rest) = document.split_once(HEAD).expect("the head of the table");
    let (written, after) = rest.split_at(rest.find("\n\n").expect("the end of the table") + 1);
    if std::env::var_os("UPDATE_DOCUMENTS").is_some() {
        std::fs::write(SIMULATION, [before, HEAD, &rows, after].concat()).unwrap();
    } else {
        assert!(written == rows, "the table of allowed anomalies is out of date; run `just docs`");
    }
}
