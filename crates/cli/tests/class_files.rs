//! The topic classes of a configuration are applied, or the node says that they are not (U4).

use crate::command_line::{multibeam, output, publish, wait_until};
use crate::disk::{command, history};
use crate::node_process::NodeProcess;
use crate::ports::free_addresses;
use crate::processes::{begin, restart, start, status};
use serde_json::Value;

const IN_MEMORY: &str = "[[class]]\npattern = 'order.*'\nstorage = 'memory'\n";
const ON_DISK: &str = "[[class]]\npattern = 'order.*'\n";
const SHORTER: &str = "[[class]]\npattern = 'order.*'\nretain_seconds = 60\n";

fn orders(node: &NodeProcess) -> Value {
    command(node, &["classes", "--json"]).good().json().remove(0)
}

fn class_warning(node: &NodeProcess) -> Option<String> {
    let warnings: Vec<String> = serde_json::from_value(status(node)["warnings"].take()).unwrap();
    warnings.into_iter().find(|warning| warning.contains("not in force"))
}

#[test]
fn cluster_applies_the_classes_of_all_files_unless_topics_would_retain_less() {
    let voters = free_addresses(3);
    let mut nodes: Vec<NodeProcess> = voters.iter().map(|own| start(*own, &voters, IN_MEMORY)).collect();
    begin(&nodes);
    publish(&nodes[0], &["order.7", "paid"]);
    restart(&mut nodes, 0, &voters, ON_DISK);
    let warning = class_warning(&nodes[0]).unwrap();
    assert!(
        warning.contains(r#"storage "memory" -> "disk""#) && warning.contains("classes apply"),
        "{warning}"
    );
    assert_eq!((class_warning(&nodes[1]), orders(&nodes[1])["storage"].take()), (None, "memory".into()));
    (1..3).for_each(|at| restart(&mut nodes, at, &voters, ON_DISK));
    wait_until("the class is on disk", || orders(&nodes[0])["storage"] == "disk");
    assert_eq!((history(&nodes[1], "order.7"), class_warning(&nodes[0])), (vec!["paid".to_owned()], None));

    (0..3).for_each(|at| restart(&mut nodes, at, &voters, SHORTER));
    wait_until("the controller says why it waits", || {
        nodes
            .iter()
            .filter_map(class_warning)
            .any(|warning| warning.contains("because some topics would retain"))
    });
    assert_eq!(orders(&nodes[0])["retain_seconds"], 604_800);
    assert_eq!(nodes[0].metric("multibeam_cluster_classes_not_applied", ""), 1);
    wait_until("the alert names the class", || nodes[0].get("/alerts").contains("The class is `order.*`"));
    let file = nodes[0].data_dir().join("node.toml");
    let admin = nodes[0].admin().to_string();
    let checked = output(multibeam(&["check-config", "--config", file.to_str().unwrap(), "--admin", &admin]));
    assert!(checked.good().stdout.contains("order.* (retain_seconds 604800 -> 60)"));
}
