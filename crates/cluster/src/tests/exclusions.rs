//! Exclusion of members that do not reach each other (R12).

use super::*;
use crate::{Isolation, LinkReport};
use std::collections::BTreeSet;
use std::ops::Range;

fn process(node: u64) -> Replica {
    Replica { node: NodeId(node), incarnation: Incarnation(1) }
}

fn broken(nodes: &[u64]) -> LinkReport {
    LinkReport { broken: nodes.iter().copied().map(NodeId).collect(), ..LinkReport::default() }
}

fn unstable(nodes: &[u64]) -> LinkReport {
    LinkReport { unstable: broken(nodes).broken, ..LinkReport::default() }
}

/// Node 1 hears the nodes 2 to 5, which send these reports. Returns its outputs, each with its time.
fn run(agent: &mut Agent, reports: &[(u64, LinkReport)], times: Range<u64>) -> Vec<(u64, Output)> {
    let mut outputs = Vec::new();
    for now in times.step_by(100) {
        (2..=5).for_each(|node| agent.mark_heard(DiskId(100 + node), ms(now)));
        reports
            .iter()
            .for_each(|(node, report)| agent.handle_link_report(process(*node), report.clone(), ms(now)));
        agent.tick(ms(now));
        outputs.extend(std::iter::from_fn(|| agent.poll_output()).map(|output| (now, output)));
    }
    outputs
}

/// The nodes that voters are asked to fence although they hear them.
fn fenced(outputs: &[(u64, Output)]) -> BTreeSet<u64> {
    let requests = outputs.iter().filter_map(|(_, output)| {
        if let Output::Action(Action::RequestFences { requests, .. }) = output {
            Some(requests)
        } else {
            None
        }
    });
    requests.flatten().filter(|request| request.forced).map(|request| request.target.node.0).collect()
}

#[test]
fn node_with_two_broken_links_is_excluded_instead_of_their_other_ends() {
    let mut agent = controller_of(5, &[1, 2, 3], &[]);
    let reports = [(2, broken(&[4])), (5, broken(&[4]))];
    assert_eq!(fenced(&run(&mut agent, &reports, 0..3000)), [4].into());
}

#[test]
fn controller_that_should_be_excluded_resigns_and_stays_if_no_other_takes_over() {
    let mut agent = controller_of(5, &[1, 2, 3], &[]);
    let reports = [(4, broken(&[1])), (5, broken(&[1]))];
    assert_eq!(fenced(&run(&mut agent, &reports, 0..3000)), [].into());
    assert_eq!(agent.leader(ms(2900)), None);
    assert_eq!(fenced(&run(&mut agent, &reports, 3000..8000)), [4, 5].into());
    assert_eq!(agent.leader(ms(7900)), Some(DiskId(101)));
}

#[test]
fn controller_that_is_cut_off_excludes_no_node() {
    let mut agent = controller_of(5, &[1, 2, 3], &[]);
    // Its own report names all others. They are back before its Raft has noticed.
    for now in (0..6000).step_by(100) {
        agent.handle_link_report(process(1), broken(&[2, 3, 4, 5]), ms(now));
        agent.tick(ms(now));
    }
    assert_eq!(fenced(&run(&mut agent, &[], 6000..6300)), [].into());
}

#[test]
fn node_that_does_not_report_its_unstable_link_is_the_one_to_exclude() {
    for (from, to) in [(4, 5), (5, 4)] {
        let mut agent = controller_of(5, &[1, 2, 3], &[]);
        assert_eq!(fenced(&run(&mut agent, &[(from, unstable(&[to]))], 0..3000)), [to].into());
    }
}

/// It could not store its own fencing vote, and its Raft notices nothing while the log does not grow (seed
/// 142).
#[test]
fn controller_whose_disk_hangs_resigns() {
    let mut agent = controller_of(5, &[1, 2, 3], &[]);
    for (write_ms, leader) in [(500, Some(DiskId(101))), (60_000, None)] {
        agent.handle_raft_state(RaftState { write_ms, ..agent.raft_state().clone() }, ms(0));
        run(&mut agent, &[], 0..100);
        assert_eq!(agent.leader(ms(0)), leader, "with a write of {write_ms} ms");
    }
}

#[test]
fn controller_that_was_elected_again_resigns_when_its_disk_hangs_again() {
    let mut agent = controller_of(5, &[1, 2, 3], &[]);
    for (term, write_ms, leader) in [(1, 60_000, None), (3, 0, Some(DiskId(101))), (3, 60_000, None)] {
        agent.handle_raft_state(RaftState { term, write_ms, ..agent.raft_state().clone() }, ms(0));
        run(&mut agent, &[], 0..100);
        assert_eq!(agent.leader(ms(0)), leader, "in term {term}, with a write of {write_ms} ms");
    }
}

/// Under overload, all links are unstable.
#[test]
fn unstable_links_exclude_one_node_and_no_second_one() {
    let mut reports = vec![(2, unstable(&[3, 4, 5])), (3, unstable(&[4])), (4, unstable(&[5]))];
    let mut agent = controller_of(5, &[1, 2, 3], &[]);
    let first = run(&mut agent, &reports, 0..5000);
    assert_eq!(fenced(&first), [4].into());
    let mut agent = controller_of(5, &[1, 2, 3], &[exclude(4)]);
    reports[2].1 = broken(&[5]);
    assert_eq!(fenced(&run(&mut agent, &reports, 0..5000)), [].into());
}

#[test]
fn excluded_node_returns_after_it_has_reached_all_members_for_a_time_that_doubles() {
    let mut agent = controller_of(5, &[1, 2, 3], &[]);
    let mut metadata = ClusterMetadata::clone(agent.metadata());
    for (round, probation) in [1000, 2000, 4000].into_iter().enumerate() {
        let began = 10_000 * round as u64;
        metadata.apply(&Batch { if_epoch: None, ops: vec![exclude(4)] });
        let mut raft = agent.raft_state().clone();
        raft.matched.remove(&DiskId(104));
        agent.handle_metadata(Arc::new(metadata.clone()), ms(began));
        agent.handle_raft_state(raft, ms(began));
        agent.handle_action_done(None, ms(began));
        while agent.poll_output().is_some() {}
        let mut outputs = run(&mut agent, &[(4, broken(&[5]))], began..began + 3000);
        outputs.extend(run(&mut agent, &[(4, LinkReport::default())], began + 3000..began + 10_000));
        let proposed =
            outputs.iter().find(|(_, output)| matches!(output, Output::Action(Action::Propose(_))));
        assert_eq!(proposed.map(|(at, _)| at - began - 3000), Some(probation));
        metadata.apply(&Batch { if_epoch: None, ops: vec![join(4, 1, 104)] });
        agent.handle_metadata(Arc::new(metadata.clone()), ms(began + 9900));
        agent.handle_action_done(None, ms(began + 9900));
    }
}

#[test]
fn link_is_reported_once_it_has_been_down_for_exclude_after_without_a_pause_of_the_process() {
    let first_report = |resumes_at: u64| {
        let mut agent = controller_of(5, &[1, 2, 3], &[]);
        agent.handle_data_link_closed(process(4), ms(0));
        let outputs = run(&mut agent, &[], resumes_at..resumes_at + 3300);
        let is_report =
            |output: &Output| matches!(output, Output::LinkReport { report, .. } if *report == broken(&[4]));
        outputs.iter().find(|(_, output)| is_report(output)).map(|(at, _)| at - resumes_at)
    };
    for resumes_at in [0, 5000] {
        assert!(first_report(resumes_at).is_some_and(|after| after >= 2500), "{resumes_at}");
    }
}

/// Seed 975002968: the link came back 800 ms after the others, and its healthy node was excluded.
#[test]
fn link_gets_the_full_time_again_after_the_node_was_cut_off() {
    let mut agent = controller_of(5, &[1, 2, 3], &[]);
    agent.handle_data_link_closed(process(4), ms(0));
    (0..4000).step_by(100).for_each(|now| agent.tick(ms(now)));
    run(&mut agent, &[], 4000..6000);
    assert_eq!(*agent.link_report(), LinkReport::default());
    run(&mut agent, &[], 6000..7500);
    assert_eq!(*agent.link_report(), broken(&[4]));
}

#[test]
fn link_that_keeps_failing_is_reported_as_unstable() {
    let mut agent = controller_of(5, &[1, 2, 3], &[]);
    for now in (0..=5500).step_by(500) {
        assert!(agent.link_report().is_clean() || now > 5000, "at {now} ms");
        agent.handle_data_link_closed(process(4), ms(now));
        agent.handle_data_link_opened(process(4));
        run(&mut agent, &[], now..now + 500);
    }
    assert_eq!(*agent.link_report(), unstable(&[4]));
}

#[test]
fn node_that_keeps_rollback_check_still_does_not_report_the_links_that_its_peers_close() {
    let mut agent = controller_of(5, &[1, 2, 3], &[]);
    for now in (0..10_000).step_by(1000) {
        agent.handle_data_link_closed(process(4), ms(now));
        agent.handle_data_link_opened(process(4));
        run(&mut agent, &[], now..now + 700);
        _ = agent.next_tick(ms(now + 600));
        assert!(agent.link_report().is_clean(), "at {now} ms");
    }
}

/// The report of an excluded node after five seconds with a revocation every 500 ms. Node 3 closes its data
/// connection each time, which is opened again 300 ms later, unless the time is after `reopens_until`.
fn report_during_revocations(reopens_until: u64) -> LinkReport {
    let mut agent = controller_of(3, &[1, 2, 3], &[exclude(1)]);
    let mut batches = vec![(1..=3).map(|node| join(node, 1, 100 + node)).collect(), vec![exclude(1)]];
    for now in (0..5000).step_by(500) {
        if now <= reopens_until + 500 {
            agent.handle_data_link_closed(process(3), ms(now));
        }
        batches.push(vec![revoke(&now.to_string())]);
        agent.handle_metadata(metadata(&batches.iter().map(Vec::as_slice).collect::<Vec<_>>()), ms(now));
        run(&mut agent, &[], now..now + 300);
        if now <= reopens_until {
            agent.handle_data_link_opened(process(3));
        }
        run(&mut agent, &[], now + 300..now + 500);
    }
    agent.link_report().clone()
}

#[test]
fn excluded_node_reports_a_link_that_revocations_close_only_if_it_stays_closed() {
    assert_eq!(report_during_revocations(5000), LinkReport::default());
    assert_eq!(report_during_revocations(2000), broken(&[3]));
}

#[test]
fn excluded_node_redirects_its_clients_at_once_and_closes_them_later() {
    let mut agent = controller_of(3, &[1, 2, 3], &[exclude(1)]);
    assert_eq!(agent.isolation(), Isolation::Excluded);
    agent.tick(ms(12_000));
    assert_eq!(agent.isolation(), Isolation::Closed);
}

#[test]
fn node_that_learns_of_its_exclusion_late_closes_its_clients_at_once() {
    let mut agent = agent();
    let later = [join(3, 1, 103), Op::AdvanceEpoch { to: 60_000 }];
    agent.handle_metadata(metadata(&[&[join(1, 1, 101), join(2, 1, 102)], &[exclude(1)], &later]), ms(0));
    assert_eq!(agent.isolation(), Isolation::Closed);
}
