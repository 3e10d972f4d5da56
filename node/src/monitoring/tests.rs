use super::*;
use multibeam_wire::link::NodeId;

/// A recorder with a clock and the next reading.
#[derive(Default)]
struct Node {
    recorder: Recorder,
    reading: Reading,
    now: Time,
}

impl Node {
    /// Takes a reading every 5 s, and calls `change` before each.
    fn run(&mut self, seconds: u64, change: impl Fn(&mut Reading)) {
        for _ in 0..seconds / SAMPLE_INTERVAL.as_secs() {
            self.now = self.now + SAMPLE_INTERVAL;
            self.reading.time_ms += SAMPLE_INTERVAL.as_millis() as u64;
            change(&mut self.reading);
            self.recorder.handle_reading(&self.reading, self.now);
            self.recorder.invariants();
        }
    }

    fn recording(&self) -> Recording {
        self.recorder.recording(Duration::MAX, self.reading.time_ms, self.now)
    }

    /// The name of each alert, and whether it is firing.
    fn alerts(&self) -> Vec<(&'static str, bool)> {
        let active = self.recording().alerts;
        let reported: Vec<_> = active.iter().map(|alert| (NodeId(1), alert)).collect();
        Alert::merge(&reported).iter().map(|alert| (alert.rule.name, alert.is_firing())).collect()
    }
}

#[test]
fn reading_is_due_once_in_each_interval_of_the_wall_clock() {
    let mut recorder = Recorder::default();
    let due = [7000, 9999, 10_000, 10_100, 15_050].map(|time_ms| recorder.poll_due(time_ms));
    assert_eq!(due, [true, false, true, false, true]);
}

#[test]
fn series_keeps_the_last_15_minutes() {
    let mut node = Node::default();
    node.run(3600, |_| {});
    let samples = node.recording().samples;
    assert_eq!((samples.len(), samples[0].time_s, samples[179].time_s), (180, 2705, 3600));
    assert_eq!(node.recorder.recording(Duration::from_secs(10), 0, node.now).samples.len(), 2);
}

#[test]
fn samples_are_shifted_to_another_clock_by_whole_intervals() {
    let mut node = Node::default();
    node.run(100, |_| {});
    let newest_s = |time_ms| {
        let mut recording = node.recording();
        recording.shift_to(time_ms);
        recording.samples.last().unwrap().time_s
    };
    assert_eq!([98_000, 102_000, 159_000, 41_000].map(newest_s), [100, 100, 160, 40]);
}

#[test]
fn samples_stay_ordered_when_the_wall_clock_is_set_back() {
    let mut node = Node::default();
    node.run(30, |_| {});
    node.reading.time_ms -= 15_000;
    node.run(5, |_| {});
    assert_eq!(node.recording().samples.iter().map(|sample| sample.time_s).collect::<Vec<_>>(), [10, 15, 20]);
}

#[test]
fn points_add_the_rates_of_the_nodes_and_keep_the_largest_values() {
    let samples = [1, 3].map(|load| {
        let mut node = Node::default();
        node.run(10, |reading| {
            reading.counters.published += 50 * load;
            reading.counters.cpu_us += 500_000 * load;
            reading.gauges.memory_bytes = load;
        });
        node.recording().samples
    });
    let point = &Point::merge(samples.iter().flatten())[&10];
    assert_eq!((point.nodes, point.published_per_second), (2, 40.0));
    assert_eq!((point.cpu_percent, point.cpu_percent_max), (40.0, 30.0));
    assert_eq!((point.memory_bytes, point.memory_bytes_max), (4, 3));
}

#[test]
fn idle_node_does_not_ask_its_shards_for_latencies() {
    let mut node = Node::default();
    node.run(5, |_| {});
    let idle = Counters { cpu_us: 100, ..Counters::default() };
    assert!(node.recorder.unchanged_latencies(&idle).is_some());
    assert!(node.recorder.unchanged_latencies(&Counters { published: 1, ..idle.clone() }).is_none());
    assert!(node.recorder.unchanged_latencies(&Counters { delivered: 1, ..idle }).is_none());
}

#[test]
fn alert_is_pending_then_firing_and_ends_with_its_condition() {
    let mut node = Node::default();
    node.run(60, |_| {});
    assert_eq!(node.alerts(), []);
    node.run(60, |reading| reading.gauges.failed_nodes = 1);
    assert_eq!(node.alerts(), [("MultibeamNodeFailed", false)]);
    node.run(5, |reading| reading.gauges.partitions_offline = 1);
    assert_eq!(node.alerts(), [("MultibeamPartitionsOffline", false), ("MultibeamNodeFailed", true)]);
    node.run(5, |reading| reading.gauges = Gauges::default());
    assert_eq!(node.alerts(), []);
}

#[test]
fn rate_is_taken_over_the_range_of_its_rule() {
    let mut node = Node::default();
    node.run(600, |reading| reading.counters.refused += 5);
    assert_eq!(node.alerts(), []);
    node.run(5, |reading| reading.counters.refused += 1000);
    node.run(295, |_| {});
    assert_eq!(node.alerts(), [("MultibeamPublishesRefused", false)]);
    node.run(5, |_| {});
    assert_eq!(node.alerts(), []);
}

#[test]
fn merged_alert_names_its_nodes_unless_it_is_about_the_cluster() {
    let active = |name: &str, seconds| ActiveAlert {
        name: name.into(),
        active_for: Duration::from_secs(seconds),
        subjects: Vec::new(),
    };
    let reported = [
        (NodeId(1), &active("MultibeamNodeFailed", 5)),
        (NodeId(2), &active("MultibeamNodeFailed", 70)),
        (NodeId(2), &active("MultibeamClockWrong", 5)),
        (NodeId(2), &active("RuleOfALaterBuild", 5)),
    ];
    let merged = Alert::merge(&reported);
    let merged: Vec<_> = merged.iter().map(|alert| (alert.active_for.as_secs(), &alert.nodes[..])).collect();
    assert_eq!(merged, [(70, &[][..]), (5, &[NodeId(2)])]);
}

#[test]
fn full_and_slow_disk_raises_alerts() {
    let mut node = Node::default();
    node.run(400, |reading| {
        let disk = DiskGauges { free_bytes: 5, volume_bytes: 100, is_full: true, ..DiskGauges::default() };
        reading.gauges.disk = Some(disk);
        reading.counters.syncs += 2;
        reading.counters.sync_us += 300_000;
    });
    let mut alerts = node.alerts();
    alerts.sort_unstable();
    let names = ["MultibeamDiskFillingUp", "MultibeamDiskFull", "MultibeamSlowDisk"];
    assert_eq!(alerts, names.map(|name| (name, true)));
}

#[test]
fn thread_that_stays_saturated_is_named_in_its_alert_and_in_the_samples() {
    let mut node = Node::default();
    let use_cores = |links_percent: u32| {
        move |reading: &mut Reading| {
            if reading.threads.is_empty() {
                let thread = |name: &str| ThreadTime { name: name.into(), cpu_time: Duration::ZERO };
                reading.threads = vec![thread("links"), thread("shard-0")];
            }
            reading.threads[0].cpu_time += SAMPLE_INTERVAL * links_percent / 100;
            reading.threads[1].cpu_time += SAMPLE_INTERVAL * 75 / 100;
        }
    };
    let busiest = |node: &Node| node.recording().samples.pop().unwrap().busiest_thread.unwrap();
    node.run(600, use_cores(10));
    assert_eq!((node.alerts(), busiest(&node)), (vec![], ThreadLoad { name: "shard-0".into(), percent: 75 }));

    node.run(400, use_cores(95));
    assert_eq!(busiest(&node), ThreadLoad { name: "links".into(), percent: 95 });
    let active = node.recording().alerts;
    let [alert] = &Alert::merge(&[(NodeId(1), &active[0])])[..] else { panic!("{active:?}") };
    assert!(alert.is_firing(), "{alert:?}");
    assert!(alert.summary().ends_with("The thread is `links`."), "{alert:?}");
}
