//! P9, hostile input is contained: whatever a client sends, it receives valid frames and at most one BYE with
//! a known code. Well-behaved clients see no protocol error. Effects on other clients are checked by all
//! other oracles.

use super::Anomaly;
use crate::history::{Entry, Facts, Failure, HostileEnd, Period, What};
use crate::plan::Plan;
use multibeam_wire::CloseCode;

pub(crate) const ORACLE: &str = "P9";

#[must_use]
pub fn check(plan: &Plan, history: &[Entry], facts: &Facts) -> Vec<Failure> {
    let allowed = Allowed::by(plan);
    for entry in history {
        if let What::Blamed { client, error } = &entry.what {
            let detail = format!("client {client}, at {} us: {error}", entry.time_us);
            return vec![Failure::new(ORACLE, detail)];
        }
        let What::HostileEnd(end) = &entry.what else { continue };
        if let Err(detail) = check_end(end, allowed, facts, entry.time_us) {
            let detail =
                format!("hostile client {}, closed at {} us, {detail}: {end:?}", end.label, entry.time_us);
            return vec![Failure::new(ORACLE, detail)];
        }
    }
    Vec::new()
}

/// Results that the limits of a node permit besides one BYE.
#[derive(Clone, Copy, Debug, Default)]
struct Allowed {
    /// A node with few descriptors may close a connection before any complete frame.
    turned_away: bool,
    /// A node may close a connection whose client continues to send after BYE. A full node does so at once
    /// for a connection that is not admitted, since waiting for its client would keep the socket from others.
    cut_off: bool,
}

impl Allowed {
    fn by(plan: &Plan) -> Self {
        Self {
            turned_away: plan.host.descriptors < 1024,
            cut_off: plan.node.linger_bytes_max < 65_536
                || plan.node.connections_max < 1000
                || plan.host.descriptors < 1024,
        }
    }
}

fn check_end(end: &HostileEnd, allowed: Allowed, facts: &Facts, now_us: u64) -> Result<(), &'static str> {
    if end.broken.is_some() {
        return Err("received invalid frames");
    }
    if end.byes.len() > 1 {
        return Err("received two BYEs");
    }
    if end.byes.iter().any(|code| CloseCode::from_number((*code).into()).is_none()) {
        return Err("received an unknown close code");
    }
    let is_turned_away = end.frames == 0 && end.closed;
    if end.allowed || (allowed.turned_away && is_turned_away) {
        return Ok(());
    }
    let Err(anomaly) = check_close(end, allowed) else { return Ok(()) };
    let node = end.node;
    let period = Period::new(end.began_us, now_us);
    let is_allowed = (is_turned_away && Anomaly::SocketRefused { node, period }.applies(facts))
        || Anomaly::ConnectionDisturbed { node, period }.applies(facts);
    if is_allowed { Ok(()) } else { Err(anomaly) }
}

fn check_close(end: &HostileEnd, allowed: Allowed) -> Result<(), &'static str> {
    if !end.closed && end.byes.is_empty() {
        return Err("was not closed in time");
    }
    if (allowed.cut_off || end.is_unframed) && end.closed {
        return Ok(());
    }
    if end.rest > 0 {
        return Err("received an incomplete frame");
    }
    let half_close = end.label.ends_with("HalfClose");
    if end.byes.is_empty() && !half_close {
        return Err("was closed without BYE");
    }
    if end.unanswered {
        return Err("received no answer");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Fact;

    fn check_calm(end: &HostileEnd, allowed: Allowed) -> Result<(), &'static str> {
        check_end(end, allowed, &Facts::default(), 0)
    }

    fn good() -> HostileEnd {
        HostileEnd {
            label: "0 Silence".to_owned(),
            frames: 1,
            byes: vec![301],
            closed: true,
            ..HostileEnd::default()
        }
    }

    #[test]
    fn single_bye_passes() {
        assert_eq!(check_calm(&good(), Allowed::default()), Ok(()));
    }

    #[test]
    fn invalid_end_of_hostile_connection_fails() {
        let bad: [fn(&mut HostileEnd); 7] = [
            |end| end.broken = Some("x".to_owned()),
            |end| end.byes.push(0),
            |end| end.byes = vec![999],
            |end| end.byes.clear(),
            |end| end.rest = 3,
            |end| end.unanswered = true,
            |end| {
                end.closed = false;
                end.byes = Vec::new();
            },
        ];
        for (at, spoil) in bad.iter().enumerate() {
            let mut end = good();
            spoil(&mut end);
            assert!(check_calm(&end, Allowed::default()).is_err(), "{at}");
        }
    }

    #[test]
    fn protocol_error_of_well_behaved_client_fails() {
        let plan = crate::oracles::fixture::plan();
        let blamed = What::Blamed { client: 1, error: "x".to_owned() };
        assert_eq!(check(&plan, &crate::oracles::fixture::history([blamed]), &Facts::default()).len(), 1);
    }

    #[test]
    fn fault_anomalies_missing_bye_but_not_invalid_frame() {
        let facts = Facts::default();
        facts.record(Fact::HostileClientsDisturbed, Period::at(5));
        assert_eq!(check_end(&HostileEnd::default(), Allowed::default(), &facts, 10), Ok(()));
        assert!(check_end(&HostileEnd::default(), Allowed::default(), &facts, 4).is_err());
        let end = HostileEnd { broken: Some("x".to_owned()), ..HostileEnd::default() };
        assert!(check_end(&end, Allowed::default(), &facts, 10).is_err());
    }

    #[test]
    fn refused_connection_needs_no_bye() {
        let end = HostileEnd { closed: true, ..HostileEnd::default() };
        assert_eq!(check_calm(&end, Allowed { turned_away: true, cut_off: false }), Ok(()));
        assert!(check_calm(&end, Allowed::default()).is_err());
    }
}
