//! What users expect of the metadata whatever happens to clocks and disks: revocations cover the right
//! tokens, no epoch lies in the future, and a disk that went back does not return.

use crate::history::Fact;
use crate::plan::START_S;
use crate::plan::tokens::revoked_subject;
use crate::platform::World;
use multibeam_cluster::metadata::ClusterMetadata;
use multibeam_token::Policy;

/// How far the agreed time may be off: clocks that count as equal, and those of nodes that are down, which
/// drift.
const TIME_ERROR_MS: u64 = 6_000;

/// Checks the next metadata of the cluster.
pub(super) fn check(world: &World, metadata: &ClusterMetadata, now_ms: u64) {
    let latest_ms = START_S * 1000 + now_ms + TIME_ERROR_MS;
    if metadata.epoch() > latest_ms {
        let ahead_s = (metadata.epoch() - latest_ms) / 1000;
        world.fail(
            "R13",
            format!("the epoch is {ahead_s} s in the future, so a restore would repeat generations"),
        );
    }
    let facts = &world.history.facts;
    let rolled_back = facts
        .find(|fact| if let Fact::VoterRolledBack { disk, last } = fact { Some((disk, last)) } else { None });
    if let Some(&((disk, last), _)) = rolled_back.last()
        && let Some(member) = metadata.members().values().find(|it| it.disk == disk && it.incarnation > last)
    {
        world.fail(
            "rollback",
            format!("{} has joined with a disk that has forgotten entries", member.address),
        );
    }
    for (number, asked) in
        facts.find(|fact| if let Fact::RevocationRequested { number } = fact { Some(number) } else { None })
    {
        let asked_ms = asked.from_us / 1000;
        let subject = revoked_subject(number);
        // The clock of the issuer may be ahead.
        let refuses = |issued_ms| {
            metadata.revoked().issued_up_to_s(&subject) >= Some(Policy::default().issued_up_to_s(issued_ms))
        };
        if refuses(0) && !refuses(START_S * 1000 + asked_ms - TIME_ERROR_MS) {
            world.fail(
                "revocations",
                format!("tokens that {subject} got before its revocation are still accepted"),
            );
        }
        if refuses(latest_ms + 1000) {
            world.fail("revocations", format!("tokens that {subject} gets after its revocation are refused"));
        }
    }
}
