//! P9, hostile input is contained: whatever a client sends, it receives valid frames and at most one BYE with
//! a known code. Well-behaved clients see no protocol error. Effects on other clients are checked by all
//! other oracles.

use crate::history::{Entry, Failure, HostileEnd, What};
use crate::plan::Plan;
use multibeam_wire::CloseCode;

pub(crate) const ORACLE: &str = "P9";

#[must_use]
pub fn check(plan: &Plan, history: &[Entry]) -> Vec<Failure> {
    let allowed = Allowed::by(plan);
    for entry in history {
        if let What::Blamed { client, error } = &entry.what {
            let detail = format!("client {client}, at {} us: {error}", entry.time_us);
            return vec![Failure::new(ORACLE, detail)];
        }
        let What::HostileEnd(end) = &entry.what else { continue };
        if let Err(detail) = check_end(end, allowed) {
            let detail =
                format!("hostile client {}, closed at {} us, {detail}: {end:?}", end.label, entry.time_us);
            return vec![Failure::new(ORACLE, detail)];
        }
    }
    Vec::new()
}

/// Results that a plan permits besides one BYE.
#[derive(Clone, Copy, Debug, Default)]
struct Allowed {
    /// A kernel or node without free descriptors may close a connection before any complete frame.
    turned_away: bool,
    /// A node may close a connection whose client continues to send after BYE. A full node does so at once for a connection that
    /// is not admitted, since waiting for its client would keep the socket from others.
    cut_off: bool,
}

impl Allowed {
    fn by(plan: &Plan) -> Self {
        let faults = ["Aborted", "RegisterFails", "OutOfDescriptors"];
        let faults = plan.kernel.iter().any(|(name, _)| faults.contains(&name.as_str()));
        let turned_away = faults || plan.host.descriptors < 1024;
        Self {
            turned_away,
            cut_off: plan.node.linger_bytes_max < 65_536
                || plan.node.connections_max < 1000
                || plan.host.descriptors < 1024,
        }
    }
}

fn check_end(end: &HostileEnd, allowed: Allowed) -> Result<(), &'static str> {
    if end.broken.is_some() {
        return Err("received invalid frames");
    }
    if end.byes.len() > 1 {
        return Err("received two BYEs");
    }
    if end.byes.iter().any(|code| CloseCode::from_number((*code).into()).is_none()) {
        return Err("received an unknown close code");
    }
    if end.disturbed || end.excused || (allowed.turned_away && end.frames == 0 && end.closed) {
        return Ok(());
    }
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
        assert_eq!(check_end(&good(), Allowed::default()), Ok(()));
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
            assert!(check_end(&end, Allowed::default()).is_err(), "{at}");
        }
    }

    #[test]
    fn protocol_error_of_well_behaved_client_fails() {
        let plan = Plan::of(1);
        let blamed = What::Blamed { client: 1, error: "x".to_owned() };
        assert_eq!(check(&plan, &crate::oracles::fixture::history([blamed])).len(), 1);
    }

    #[test]
    fn fault_excuses_missing_bye_but_not_invalid_frame() {
        let end = HostileEnd { disturbed: true, ..HostileEnd::default() };
        assert_eq!(check_end(&end, Allowed::default()), Ok(()));
        let end = HostileEnd { disturbed: true, broken: Some("x".to_owned()), ..HostileEnd::default() };
        assert!(check_end(&end, Allowed::default()).is_err());
    }

    #[test]
    fn refused_connection_needs_no_bye() {
        let end = HostileEnd { closed: true, ..HostileEnd::default() };
        assert_eq!(check_end(&end, Allowed { turned_away: true, cut_off: false }), Ok(()));
        assert!(check_end(&end, Allowed::default()).is_err());
    }
}
