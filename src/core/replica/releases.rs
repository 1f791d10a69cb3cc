//! Tracks which versions of the command semantics the members support, and decides when the cluster can upgrade.

use std::collections::BTreeMap;

use super::ReplicaSettings;
use crate::base::id::NodeId;
use crate::base::time::Instant;
use crate::raft::Membership;
use crate::state::LOGGED_QUOTA_FROM;

/// The version of the command semantics that each member supports. A committed command must mean the same on
/// all members. So a new version is activated by a log entry, which is proposed only once every member
/// supports it.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct MemberReleases {
    /// The newest semantics version that each member has reported since the local member started.
    pub(super) known: BTreeMap<NodeId, u16>,
    /// The semantics version that this member's application uses. It is 0 if the application is not
    /// versioned, or has not reported its version yet.
    pub(super) present: u16,
    /// The earliest time at which the leader may propose an upgrade or a quota again, in case the entry was lost.
    pub(super) again_at: Instant,
    /// The storage quota in effect, and the one that this member proposes as leader. `None` if there is no quota.
    pub(super) quota: Option<(u64, u64)>,
}

impl MemberReleases {
    /// Returns the newest version of the semantics that all members support, if it is later than the current version. A
    /// member that has reported nothing is assumed to support [`ReplicaSettings::semantics_min`].
    pub(super) fn next(
        &self,
        own: NodeId,
        settings: &ReplicaSettings,
        membership: &Membership,
    ) -> Option<u16> {
        let known = self.later(settings.semantics)?;
        let others = membership.each().filter(|id| *id != own);
        let all =
            others.map(|id| *self.known.get(&id).unwrap_or(&settings.semantics_min)).fold(known, u16::min);
        // With an empty membership, "all members agree" would be vacuously true.
        (all > self.present && !membership.is_empty()).then_some(all)
    }

    /// Returns the quota that the leader should set, if any. `next` is the version of the semantics to which the leader
    /// is about to switch.
    pub(super) fn quota_to_set(&self, next: Option<u16>) -> Option<u64> {
        let (present, wanted) = self.quota?;
        let is_due = if self.present >= LOGGED_QUOTA_FROM {
            present != wanted
        } else {
            // Before version `LOGGED_QUOTA_FROM`, each member has its own quota. So the upgrade to that
            // version must write the leader's quota to the log, even if that value is unchanged.
            next >= Some(LOGGED_QUOTA_FROM)
        };
        is_due.then_some(wanted)
    }

    /// Returns `known` if it is newer than the version in use. `known` is the newest version of the semantics
    /// that this member supports.
    pub(super) fn later(&self, known: u16) -> Option<u16> {
        (self.present > 0 && known > self.present).then_some(known)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: NodeId = NodeId(1);

    fn knowing(semantics: u16) -> ReplicaSettings {
        ReplicaSettings { semantics, ..ReplicaSettings::default() }
    }

    #[test]
    fn a_silent_member_is_assumed_to_support_the_oldest_version_that_may_connect() {
        let releases = MemberReleases { present: 1, ..MemberReleases::default() };
        let settings = ReplicaSettings { semantics_min: 9, ..knowing(10) };
        assert_eq!(releases.next(OWN, &settings, &Membership::of([OWN, NodeId(2)])), Some(9));
    }

    #[test]
    fn later_semantics_wait_for_every_member_observers_included() {
        let mut releases = MemberReleases::default();
        let membership = Membership::new([(OWN, 1), (NodeId(2), 1)], [NodeId(3)]);
        releases.known.insert(NodeId(2), 2);
        releases.known.insert(NodeId(3), 2);
        assert_eq!(
            releases.next(OWN, &knowing(2), &membership),
            None,
            "the application has reported no semantics"
        );
        releases.present = 1;
        assert_eq!(releases.next(OWN, &knowing(2), &membership), Some(2));
        assert_eq!(
            releases.next(OWN, &knowing(1), &membership),
            None,
            "this member keeps a downgrade possible"
        );
        releases.known.insert(NodeId(3), 1);
        assert_eq!(releases.next(OWN, &knowing(2), &membership), None, "an observer went back");
        assert_eq!(releases.next(OWN, &knowing(2), &Membership::of([OWN, NodeId(2)])), Some(2));
        let with_unknown = Membership::of([OWN, NodeId(9)]);
        assert_eq!(
            releases.next(OWN, &knowing(2), &with_unknown),
            None,
            "an unknown member may run an old release"
        );
        releases.present = 2;
        assert_eq!(releases.next(OWN, &knowing(2), &Membership::of([OWN])), None);
    }
}
