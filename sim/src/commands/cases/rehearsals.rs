//! Rehearsals of bad configurations. Each has to show its fault and name the remedy, and the remedy has to
//! work.

use super::{Case, cases};
use crate::rehearsal::{Action, Ending, Event, EventRun, Rehearsal, Row, Settings, Setup};
use crate::run::Options;
use multibeam_model::mutations::Mutation;

pub(super) const CASES: &[Case] = cases![
    clients_of_a_node_that_is_cut_off_move_before_a_publish_fails,
    one_replica_needs_an_operator_and_loses_messages_with_its_disk,
    one_or_two_zones_need_an_operator_when_a_zone_fails,
    class_in_memory_loses_its_history_with_the_power,
    timeouts_that_are_too_short_for_the_network_get_values_that_work,
    class_without_burst_time_overruns_its_subscribers,
    only_voter_needs_a_recovery_when_its_disk_is_lost,
    each_class_is_hit_whichever_node_leads_it,
    bug_in_the_server_is_reported_as_a_violation,
];

const PATTERN: &str = "order.*";

/// Rehearses the class [`PATTERN`]. `settings` begins with the keys of that class.
fn rehearsal(settings: &str, setup: &Setup) -> Rehearsal {
    let settings = Settings::parse("test", &format!("[[class]]\npattern = '{PATTERN}'\n{settings}"));
    Rehearsal::new(settings.expect("TOML"), setup.clone(), &[PATTERN.to_owned()]).expect("valid settings")
}

fn run(settings: &str, setup: &Setup, event: Event) -> EventRun {
    let run = rehearsal(settings, setup).run(event, Options::default()).remove(0);
    assert_eq!(run.violations, []);
    run
}

fn row(settings: &str, setup: &Setup, event: Event) -> Row {
    let mut run = run(settings, setup, event);
    assert_eq!(run.ending, Ending::Recovered, "{run:?}");
    run.classes.remove(0)
}

fn settings_of(row: &Row) -> Vec<&str> {
    row.remedies.iter().map(|remedy| remedy.setting).collect()
}

fn assert_harmless(row: &Row) {
    let effect = &row.effect;
    assert!(effect.acknowledged > 100, "{row:?}");
    assert_eq!(effect.failed, 0, "{row:?}");
    assert!(!effect.has_loss(), "{row:?}");
    assert!(effect.operator.is_none(), "{row:?}");
}

fn one_replica_needs_an_operator_and_loses_messages_with_its_disk() {
    let one = "storage = 'disk'\nreplicas = 1\nmin_in_sync = 1";
    let killed = row(one, &Setup::DEFAULT, Event::NodeKilled);
    assert_eq!((killed.effect.has_loss(), killed.effect.operator), (false, Some(Action::Repair)));
    assert!(killed.effect.publishing.at_other_nodes_ms > Some(14_000), "{killed:?}");
    assert_eq!(settings_of(&killed), ["replicas"]);
    let lost = row(one, &Setup::DEFAULT, Event::DiskLost);
    assert_eq!((lost.effect.has_loss(), lost.effect.operator), (true, Some(Action::Repair)));
    assert_eq!(settings_of(&lost), ["replicas"]);
    assert_harmless(&row("storage = 'disk'", &Setup::DEFAULT, Event::DiskLost));
}

fn one_or_two_zones_need_an_operator_when_a_zone_fails() {
    let in_zones = |zones| row("storage = 'disk'", &Setup { zones, ..Setup::DEFAULT }, Event::ZoneFails);
    for bad in [in_zones(1), in_zones(2)] {
        assert_eq!(bad.effect.operator, Some(Action::Repair));
        assert_eq!(settings_of(&bad), ["zone"]);
    }
    assert_harmless(&in_zones(3));
}

fn clients_of_a_node_that_is_cut_off_move_before_a_publish_fails() {
    let row = row("", &Setup::DEFAULT, Event::NodeCutOff);
    assert_harmless(&row);
    assert!(row.effect.longest_pause_ms() < 4_000, "{row:?}");
}

fn class_in_memory_loses_its_history_with_the_power() {
    assert_harmless(&row("", &Setup::DEFAULT, Event::PowerLoss));
    let bad = row("storage = 'memory'", &Setup::DEFAULT, Event::PowerLoss);
    assert_eq!(bad.effect.topics_with_loss, ["order.t0"]);
    assert_eq!(settings_of(&bad), ["storage"]);
    // What the retention evicts is not a loss.
    let conflating = "storage = 'disk'\noverflow = 'conflate'\nretain_messages = 1";
    assert_harmless(&row(conflating, &Setup::DEFAULT, Event::PowerLoss));
}

fn timeouts_that_are_too_short_for_the_network_get_values_that_work() {
    let far = Setup { round_trip_ms: 400, ..Setup::DEFAULT };
    let bad = run("", &far, Event::NoFault);
    assert_eq!(bad.ending, Ending::NeverReady);
    let advice = &bad.classes[0].remedies[0].advice;
    assert!(advice.contains("lease_ms = 1200 and heartbeat_ms = 300"), "{advice}");
    assert_harmless(&row("[cluster]\nlease_ms = 1200\nheartbeat_ms = 300", &far, Event::NoFault));
}

fn class_without_burst_time_overruns_its_subscribers() {
    let bad = row("retain_messages = 10\nburst_seconds = 0", &Setup::DEFAULT, Event::Burst);
    assert!(bad.effect.missed > 0, "{bad:?}");
    assert_eq!(bad.effect.lost, 0, "{bad:?}");
    assert_eq!(settings_of(&bad), ["burst_seconds"]);
    assert_harmless(&row("retain_messages = 10", &Setup::DEFAULT, Event::Burst));
}

fn only_voter_needs_a_recovery_when_its_disk_is_lost() {
    let bad = row("[cluster]\nvoters = 1", &Setup::DEFAULT, Event::DiskLost);
    assert_eq!(bad.effect.operator, Some(Action::Recover));
    assert_eq!(settings_of(&bad), ["voters"]);
}

fn each_class_is_hit_whichever_node_leads_it() {
    let patterns = ["a", "b", "c", "d"].map(str::to_owned);
    let class = |pattern| format!("[[class]]\npattern = '{pattern}'\nreplicas = 1\nmin_in_sync = 1\n");
    let mut settings =
        Settings::parse("test", &patterns.iter().map(class).collect::<String>()).expect("TOML");
    // The failure of the only voter stops all classes, but loses only those that it leads.
    settings.set("test", "cluster.voters", "1");
    let rehearsal = Rehearsal::new(settings, Setup::DEFAULT, &patterns).expect("valid settings");
    let runs = rehearsal.run(Event::NodeKilled, Options::default());
    assert!(runs.len() > 1, "one node leads all classes, so the case needs other patterns");
    let rows = runs.iter().flat_map(|run| &run.classes);
    let mut with_loss: Vec<&str> =
        rows.filter(|row| row.effect.has_loss()).map(|row| row.class.as_str()).collect();
    with_loss.sort_unstable();
    assert_eq!(with_loss, patterns);
}

fn bug_in_the_server_is_reported_as_a_violation() {
    let options = Options { mutation: Some(Mutation::DuplicateOnResume), ..Options::default() };
    let runs = rehearsal("", &Setup::DEFAULT).run(Event::Reconnect, options);
    assert_eq!(runs[0].violations.first().map(|failure| failure.oracle.as_str()), Some("P4"));
}
