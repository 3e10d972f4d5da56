//! Consumer groups on real nodes: members and a node are killed, and a group is deleted.

use crate::command_line::{PROGRAM, client, fails, multibeam, output, publish, wait_until};
use crate::node_process::NodeProcess;
use crate::processes::{status, three};
use multibeam_client::{Client, Config, TcpConnector};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const DEVICES: u64 = 1000;

const CLASS: &str = "[[class]]\npattern = 'device.{sn}.telem'\nretain_messages = 4096\noverflow = 'gap'\n";

/// Publishes that are sent together, every 10 ms.
const BURST: u64 = 30;

/// `multibeam sub --group`; dropping it kills the process.
struct Member {
    child: Child,
}

impl Drop for Member {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The numbers that each member has printed.
type Printed = Arc<Mutex<Vec<Vec<u64>>>>;

fn member(servers: &str, printed: &Printed) -> Member {
    let mut command = multibeam(&["sub", "device.*.telem", "--group", "archive", "--server", servers]);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let printed = Arc::clone(printed);
    let own = {
        let mut printed = printed.lock().unwrap();
        printed.push(Vec::new());
        printed.len() - 1
    };
    std::thread::spawn(move || {
        for line in lines.map_while(Result::ok) {
            // The last line of a killed member may be incomplete.
            let number =
                line.rsplit_once('<').and_then(|(_, rest)| rest.strip_suffix('>')?.parse::<u64>().ok());
            printed.lock().unwrap()[own].extend(number);
        }
    });
    Member { child }
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn each_message_is_handled_although_members_and_a_leader_are_killed() {
    const MESSAGES: u64 = 100_000;
    let mut nodes = three(CLASS);
    let addresses: Vec<String> = nodes.iter().map(|node| node.clients().to_string()).collect();
    let servers = |first: usize| [0, 1, 2].map(|at| &*addresses[(first + at) % 3]).join(",");
    let printed = Printed::default();
    let mut members: VecDeque<Member> = (0..5).map(|at| member(&servers(at), &printed)).collect();
    assert!(
        status(&nodes[0])["members"].as_array().unwrap().iter().all(|it| it["leader_of"].as_u64() > Some(0))
    );
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let mut stored = BTreeSet::new();
    runtime.block_on(async {
        let client = Client::connect(Config::new(&addresses[0]), TcpConnector);
        let mut open = VecDeque::new();
        for number in 0..MESSAGES {
            open.push_back((
                number,
                client.publish(format!("device.{}.telem", number % DEVICES), format!("<{number}>")),
            ));
            if number % BURST == 0 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            while let Some((number, publish)) =
                (open.len() > 256 || number + 1 == MESSAGES).then(|| open.pop_front()).flatten()
            {
                stored.extend(publish.await.is_ok().then_some(number));
            }
            if number == MESSAGES / 2 {
                nodes.pop();
            } else if number % (MESSAGES / 4) == MESSAGES / 8 {
                members.pop_front();
                members.push_back(member(&servers(number as usize / 10_000), &printed));
            }
        }
    });
    let handled = || printed.lock().unwrap().iter().flatten().copied().collect::<BTreeSet<u64>>();
    wait_until("all stored messages are handled", || stored.is_subset(&handled()));
    let distinct = handled();
    let printed = printed.lock().unwrap();
    let repeated = printed.iter().map(Vec::len).sum::<usize>() - distinct.len();
    println!(
        "{} stored, {repeated} repeated; by member: {:?}",
        stored.len(),
        printed.iter().map(Vec::len).collect::<Vec<_>>()
    );
    let mut times = BTreeMap::<u64, usize>::new();
    printed.iter().flatten().for_each(|number| *times.entry(*number).or_default() += 1);
    for numbers in printed.iter() {
        let mut last = BTreeMap::new();
        for number in numbers.iter().filter(|number| times[number] == 1) {
            assert!(last.insert(number % DEVICES, number) < Some(number), "{number} is out of order");
        }
    }
    assert!(stored.len() as u64 > MESSAGES * 9 / 10);
    assert!(printed.iter().all(|numbers| !numbers.is_empty()));
    // How much is repeated depends on the speed of the machine; without stored progress it would be most.
    assert!(repeated < stored.len() / 10);
}

#[test]
fn deleted_group_begins_again_with_the_oldest_messages() {
    let node = NodeProcess::start(Command::new(PROGRAM), CLASS);
    publish(&node, &["device.7.telem", "<1>"]);
    let printed = Printed::default();
    let running = member(&node.clients().to_string(), &printed);
    wait_until("the progress is stored", || {
        printed.lock().unwrap()[0] == [1] && node.metric("multibeam_values", "") > 0
    });
    drop(running);
    wait_until("the member has left", || node.metric("multibeam_groups", "") == 0);

    let admin = node.admin().to_string();
    let delete = |name| ["groups", "delete", name, "device.*.telem", "--admin", &admin, "--json"];
    fails(&delete("not.a.name"), 1, &["group"]);
    output(multibeam(&delete("other"))).good();
    assert!(node.metric("multibeam_values", "") > 0);
    assert_eq!(output(multibeam(&delete("archive"))).good().json()[0]["group"], "archive");
    wait_until("the progress is deleted", || node.metric("multibeam_values", "") == 0);

    let args = ["device.*.telem", "--group", "archive", "--count", "1", "--json"];
    assert_eq!(output(client("sub", node.clients(), &args)).good().bodies(), ["<1>"]);
}

#[test]
fn group_gets_a_gap_for_messages_that_were_lost_with_its_progress() {
    let config = format!("storage = 'memory'\n{CLASS}");
    let mut node = NodeProcess::start(Command::new(PROGRAM), &config);
    let has_gap = |node: &NodeProcess| {
        publish(node, &["device.7.telem", "<1>"]);
        let args = ["device.7.telem", "--group", "archive", "--count", "1", "--json"];
        output(client("sub", node.clients(), &args)).good().json().iter().any(|line| line["type"] == "gap")
    };
    assert!(!has_gap(&node));
    publish(&node, &["device.7.telem", "<2>"]);
    node = NodeProcess::start_in(Command::new(PROGRAM), &config, node.kill());
    assert!(has_gap(&node));
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn members_and_lag_of_a_group_are_listed_at_every_node_and_in_the_metrics() {
    let nodes = three(CLASS);
    let listed = |node: &NodeProcess| {
        let args = ["groups", "--name", "archive", "--admin", &node.admin().to_string(), "--json"];
        let group = &output(multibeam(&args)).good().json()[0]["groups"][0];
        (group["members"].as_array().map(Vec::len), group["lag"].as_u64())
    };
    let metric = |name| nodes.iter().map(|node| node.metric(name, "group=\"archive\"")).sum::<u64>();
    let printed = Printed::default();
    let members = [0, 1].map(|at| member(&nodes[at].clients().to_string(), &printed));
    publish(&nodes[2], &["device.7.telem", "<1>"]);
    // The lag is 0 too while the message has not reached the member's node.
    wait_until("a member has the message", || printed.lock().unwrap().iter().any(|own| own.contains(&1)));
    wait_until("all nodes list two members", || nodes.iter().all(|node| listed(node) == (Some(2), Some(0))));
    wait_until("the metric has them", || metric("multibeam_group_members") == 2);
    wait_until("the progress is stored", || nodes.iter().any(|node| node.metric("multibeam_values", "") > 0));

    drop(members);
    wait_until("the members have left", || matches!(listed(&nodes[2]), (Some(0), Some(0))));
    (0..3).for_each(|_| drop(publish(&nodes[2], &["device.7.telem", "<2>"])));
    wait_until("the lag is listed", || matches!(listed(&nodes[2]), (Some(0), Some(3))));
    wait_until("the metric has the lag", || metric("multibeam_group_lag") == 3);
}
