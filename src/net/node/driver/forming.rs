//! Forms the cluster, and learns the names and addresses of its members.
//!
//! A member is *empty* until its log names the members of a cluster. An empty member forms a cluster only if all
//! its peers are empty, too. If a peer already belongs to a cluster, the member waits for a client to add it to
//! that cluster, and sets [`NodeStatus::has_met_cluster`](crate::node::NodeStatus::has_met_cluster).

use std::rc::Rc;
use std::time::Duration;

use coterie_core::base::id::{NodeId, RequestId};
use coterie_core::raft::{Membership, RaftRequest, RaftRole, WEIGHT};
use coterie_core::replica::ReplicaRequest;
use coterie_core::store::SEMANTICS;
use tokio::time::timeout;

use super::{Driver, INTERNAL_REQUEST};
use crate::node::MemberFailure;
use crate::node::inbox::RequestSource;
use crate::node::log::LogLevel;
use crate::rpc::{Agreement, HandshakeRefusal, Hello, KnownMember, backup_of};

/// The handshake timeout for the startup check that detects peers in a separate cluster.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

impl Driver {
    /// Connects to the peers listed in the settings. They are used until the log contains a membership.
    pub(super) fn begin_forming(&mut self) {
        if self.work.membership.is_empty() && !self.config.joins {
            if let Err(failure) = self.adopt_restored_peers() {
                return self.fail(failure);
            }
            for (name, address) in self.config.peers.clone() {
                self.network.dial(&name, &address, None);
            }
            self.check_own_address();
            self.form();
            self.show_awaited();
        }
    }

    /// Starts an election if no other member votes, because there is then no leader to wait for.
    pub(super) fn campaign_if_sole_voter(&mut self) {
        let raft = self.replica().raft();
        // A member that has just formed its cluster is a candidate already.
        if raft.role() == RaftRole::Follower && self.work.membership.each_voter().eq([raft.id()]) {
            self.request(RequestSource::Nobody, ReplicaRequest::Raft(RaftRequest::Campaign));
            self.run_effects();
        }
    }

    /// Returns the fingerprint of the backup that this member was restored from, if it was.
    fn backup(&self) -> Option<u64> {
        backup_of(self.replica().id())
    }

    /// If this member was restored from a backup, uses the peers that were passed to the restore command as the
    /// initial members. The `peers` setting can override their addresses, but cannot add or remove members.
    fn adopt_restored_peers(&mut self) -> Result<(), MemberFailure> {
        if self.backup().is_some() {
            let mut initial = self.directory.read_restored()?;
            let mut given = std::mem::take(&mut self.config.peers);
            for KnownMember { name, address, .. } in &mut initial {
                *address = given.remove(name).unwrap_or_else(|| address.clone());
                self.config.peers.insert(name.clone(), address.clone());
            }
            self.network.expect_peers(initial);
        }
        Ok(())
    }

    /// Warns if this member's entry in `peers` has a different port from the member's actual address.
    fn check_own_address(&self) {
        let name = &self.config.name;
        let own = self.network.address();
        let port = |address: &str| address.rsplit_once(':').map(|(_, port)| port.to_owned());
        if let Some(given) = self.config.peers.get(name).filter(|given| port(given) != port(&own)) {
            let text = format!("is reached at {own}, but `peers` says {given}: the other members look there");
            self.log(LogLevel::Warning, text);
        }
    }

    /// Publishes and logs the list of initial members that this member is still waiting for.
    fn show_awaited(&self) {
        let formed = !self.work.membership.is_empty();
        let waits = |name: &String| !formed && *name != self.config.name && !self.work.met.contains_key(name);
        let awaited = self.config.peers.iter().filter(|(name, _)| waits(name));
        let awaited: Vec<String> = awaited.map(|(name, address)| format!("{name} ({address})")).collect();
        if !awaited.is_empty() {
            let list = awaited.join(" and ");
            let mut text = format!("waits for {list}: at the first start all members must run");
            if self.backup().is_some() {
                // Forming a restored cluster takes all members, not just a majority. A member that is restored twice
                // forgets its votes, so it could form a second cluster with a member that has not started yet.
                text += ". To go on without them, restore the others again with only themselves in --peers";
            }
            self.log(LogLevel::Info, text);
        }
        self.shared.update(|status| status.awaited = awaited);
    }

    /// Returns a failure if this member and one of the peers in its settings have formed separate clusters.
    /// This happens when both were first started without `peers`, so that each formed a cluster alone. This
    /// member must then not serve clients, because the others would not receive its writes.
    pub(super) async fn look_for_another_cluster(&self) -> Option<MemberFailure> {
        let is_alone = self.work.membership.members().len() == 1;
        let known = self.network.known();
        // `known` includes this member.
        let is_stranger = |name: &String| is_alone && known.iter().all(|known| known.name != *name);
        let strangers = self.config.peers.iter().filter(|(name, _)| is_stranger(name));
        // Ask all peers concurrently, so that unresponsive peers delay the start by at most one `PROBE_TIMEOUT`.
        let mut asking = tokio::task::JoinSet::new();
        for (name, address) in strangers {
            let network = Rc::clone(&self.network);
            let name = name.clone();
            let address = address.clone();
            asking.spawn_local(async move {
                let shown = timeout(PROBE_TIMEOUT, network.introduce(&address)).await;
                shown.ok()?.ok().map(|connection| (name, address, connection.agreement.hello))
            });
        }
        while let Some(shown) = asking.join_next().await {
            if let Ok(Some((name, address, hello))) = shown
                && self.is_of_another_cluster(&hello)
            {
                let own = &self.config.name;
                let directory = self.directory.path.display();
                let complaint = format!(
                    "{own:?} is a cluster of its own since it was first started without `peers`, and so is \
                     {name:?} at {address}. Choose the cluster whose data to keep, start each other member \
                     with an empty directory (this member's is {directory}), and add it there: \
                     `client.members.add(name, address)`"
                );
                return Some(MemberFailure::Refused { complaint });
            }
        }
        None
    }

    /// Returns whether this member and a peer belong to different clusters: each is in a cluster, and neither knows the
    /// other. Also true if this member was restored from a backup and the peer's cluster was not restored from the same
    /// backup.
    fn is_of_another_cluster(&self, hello: &Hello) -> bool {
        let own = self.replica().id();
        if self.work.membership.is_empty() {
            let shares_backup = |known: &KnownMember| known.id != own && backup_of(known.id) == self.backup();
            return hello.formed && self.backup().is_some() && !hello.members.iter().any(shares_backup);
        }
        hello.formed
            && !self.work.membership.contains(hello.id)
            && hello.members.iter().all(|known| known.id != own)
            && self.network.find(hello.id).is_none()
    }

    /// Handles the completed handshake with a peer.
    pub(super) fn handle_handshake(&mut self, Agreement { hello, version, .. }: Agreement) {
        if self.is_of_another_cluster(&hello) {
            return self.meet_another_cluster(&hello);
        }
        let is_empty = self.work.membership.is_empty();
        // The peer may have been added to this cluster since its last handshake.
        self.work.foreign.remove(&hello.id);
        if !std::mem::replace(&mut self.work.has_met_peer, true) && !is_empty {
            self.write_identity();
        }
        if is_empty && hello.formed {
            let own = self.replica().id();
            if hello.members.iter().any(|known| known.name == self.config.name && known.id != own) {
                self.work.mistaken.insert(hello.id);
            }
            let address = Some(hello.address.clone());
            self.shared.update(|status| (status.has_met_cluster, status.met_address) = (true, address));
        }
        if is_empty && !hello.formed && backup_of(hello.id) != self.backup() {
            let text = format!(
                "cannot form a cluster with {}, which begins with other data: restore all members from the same backup, \
                 with the same --at, --above, --quota and --peers, and the same release",
                hello.name
            );
            self.network.log.once(LogLevel::Error, text);
        }
        // Tell the replica the peer's semantics version. The leader proposes a new one once all members support it.
        let known = ReplicaRequest::Met { member: hello.id, semantics: version.min(SEMANTICS) };
        self.executor.request(self.work.now, RequestId(INTERNAL_REQUEST), known);
        // If this member is in a cluster and the peer is in none, ignore the peer's address book until the
        // peer is added. The peer may still form another cluster, and `is_of_another_cluster` would not
        // detect that cluster if the peer's id were already in this member's address book.
        if hello.formed || is_empty || self.work.membership.contains(hello.id) {
            self.learn(hello.id, hello.members.clone());
        }
        let is_new_peer = hello.formed && !self.config.peers.contains_key(&hello.name);
        if is_empty && (self.config.joins || is_new_peer) {
            // Dial this peer, because this member can reply only over connections that it has dialled itself.
            // The peer may be the leader, and without a log this member cannot tell.
            self.network.dial(&hello.name, &hello.address, None);
        }
        if is_empty && !self.config.joins {
            let is_news = self.work.met.insert(hello.name.clone(), hello).is_none();
            self.form();
            if is_news {
                self.show_awaited();
            }
        }
    }

    /// Returns whether a peer mistakes this member for an earlier member with the same name. The peer refuses
    /// this member's connection for as long as the earlier member is in the peer's cluster.
    pub(super) fn is_taken_for_another(&self, peer: NodeId) -> bool {
        self.work.membership.is_empty()
            && self.work.mistaken.contains(&peer)
            && !self.network.connected().contains(&peer)
    }

    /// Handles a peer from another cluster. Its messages are dropped, because they could depose the leader.
    /// If the other cluster is older, this member stops, because the two clusters would grant the same locks.
    fn meet_another_cluster(&mut self, Hello { id, name, address, members, .. }: &Hello) {
        self.work.foreign.insert(*id);
        let text = format!("{name} ({address}) belongs to a cluster that does not include this member");
        self.network.log.once(LogLevel::Error, text);
        let own = &self.config.name;
        let directory = crate::system::shell_word(&self.directory.path);
        // The peer's cluster is older if it lists this member's name but this cluster does not list the peer's.
        // This can happen because, before forming a cluster, a member checks only the peers in its settings.
        let is_older = members.iter().any(|known| known.name == *own)
            && self.work.membership.each().all(|member| self.name_of(member) != *name);
        // Keep running if this cluster was restored from a backup, because it is meant to replace the older one.
        if is_older && self.network.known().iter().all(|known| backup_of(known.id).is_none()) {
            self.stop_for_good(format!(
                "{own:?} has formed a new cluster in {directory}, but {name:?} at {address} belongs to an older cluster \
                 with a member of that name. Save what was written since with `coterie backup {directory} FILE \
                 --accept-loss`. Then start {own:?} with an empty directory and `--join coterie://{address}`"
            ));
        }
    }

    /// Once this member belongs to a cluster, checks whether the peers that it met earlier belong to another
    /// one.
    pub(super) fn review_met_peers(&mut self) {
        if self.work.membership.contains(self.replica().id()) {
            for hello in std::mem::take(&mut self.work.met).values() {
                if self.is_of_another_cluster(hello) {
                    self.meet_another_cluster(hello);
                }
            }
        }
    }

    /// Stops this member and prevents it from restarting. If it could restart, it would serve clients again
    /// until the next time a peer contacted it.
    fn stop_for_good(&mut self, complaint: String) {
        self.directory.write_superseded(&complaint).unwrap_or_else(|failure| self.fail(failure));
        self.fail(MemberFailure::Refused { complaint });
    }

    /// Adds the members that a peer knows to the address book. Stops this member if the peer's list shows
    /// that another copy of this data directory has been started in the meantime.
    pub(super) fn learn(&mut self, peer: NodeId, members: Vec<KnownMember>) {
        if self.work.foreign.contains(&peer) || self.is_taken_for_another(peer) {
            return;
        }
        let own = self.replica().id();
        let life = self.identity.life;
        let address = self.network.address();
        let name = &self.config.name;
        let directory = self.directory.path.display();
        // Ignore entries from earlier starts of this member, which have a lower start count (`life`).
        let latest = members.iter().find(|it| it.id == own && it.life >= life);
        if let Some(copy) = latest.filter(|it| it.address != address) {
            return self.stop_for_good(format!(
                "a copy of {directory} was started at {}, and has taken the place of {name:?}. Keep that one, or stop \
                 it and start {name:?} here with an empty directory",
                copy.address
            ));
        }
        if latest.is_some_and(|it| it.life > life) {
            return self.stop_for_good(format!(
                "{directory} is an older copy of the directory of {name:?}, and may lack its votes and writes: the other \
                 members know of a later start. Start {name:?} with its newest directory, or with an empty one"
            ));
        }
        if self.network.learn(members) {
            self.write_identity();
        }
    }

    /// Forms the cluster if this member's name sorts first and it has met all the other members. They must
    /// all start from the same data, and none of them may belong to a cluster already.
    fn form(&mut self) {
        // All members sort the same names, so only one of them forms the cluster. Without `peers`, this
        // member forms it alone.
        let first = self.config.peers.keys().next();
        let others = || self.config.peers.keys().filter(|name| **name != self.config.name);
        // If a peer already belongs to a cluster, forming another would create two clusters with the same members.
        let is_ready = |hello: &Hello| !hello.formed && backup_of(hello.id) == self.backup();
        let all_met = others().all(|name| self.work.met.get(name).is_some_and(is_ready));
        // Also check the peers that are not in the settings, because an existing cluster may have added members.
        let has_met_cluster = self.work.met.values().any(|hello| hello.formed);
        if first.is_some_and(|first| *first != self.config.name) || !all_met || has_met_cluster {
            return;
        }
        let own = (self.replica().id(), self.config.observer);
        let met = others().filter_map(|name| self.work.met.get(name));
        let all: Vec<_> = std::iter::once(own).chain(met.map(|hello| (hello.id, hello.observes))).collect();
        let voters = all.iter().filter(|(_, observes)| !observes).map(|(id, _)| (*id, WEIGHT));
        let learners = all.iter().filter(|(_, observes)| *observes).map(|(id, _)| *id);
        let membership = Membership::new(voters, learners);
        if membership.voters().is_empty() {
            let complaint = "all members are observers; at least one must be a voter".to_owned();
            return self.fail(MemberFailure::Refused { complaint });
        }
        self.log(LogLevel::Info, "forms the cluster".to_owned());
        self.request(RequestSource::Nobody, ReplicaRequest::Raft(RaftRequest::Bootstrap(membership)));
        // No other member can lead yet, so there is no reason to wait for an election timeout.
        self.request(RequestSource::Nobody, ReplicaRequest::Raft(RaftRequest::Campaign));
        self.run_effects();
    }

    /// Handles a peer's refusal of this member's connection.
    pub(super) fn be_refused(&mut self, refusal: HandshakeRefusal) {
        // Ignore `NameTaken` if this member has the cluster's log, because the peer may just be behind. Also ignore
        // it if `joins` is set: the peer then has not yet heard that the earlier member with this name was removed.
        if let HandshakeRefusal::NameTaken { name, id } = refusal
            && self.work.membership.is_empty()
            && !self.config.joins
        {
            if self.backup().is_none() {
                return self.shared.update(|status| status.has_met_cluster = true);
            }
            let complaint = format!(
                "{name:?} is a member of the cluster already, with the id {:016x}, and {} holds a restored backup \
                 instead of its data. If you are restoring the whole cluster, another member still runs on its directory \
                 from before: stop and restore that one, and start this one again. Otherwise, start this member with its \
                 own data, or with an empty directory",
                id.0,
                self.directory.path.display()
            );
            self.fail(MemberFailure::Refused { complaint });
        }
    }

    /// Writes the members and their addresses to the identity file, if they have changed.
    pub(super) fn write_identity(&mut self) {
        let mut members = self.network.known();
        members.sort_by(|one, other| one.name.cmp(&other.name));
        // Keep this member's old address in the file until a peer knows the new one. This directory may be a copy,
        // so on its next start the member must check whether the original is still running at the old address.
        if !self.work.has_met_peer
            && members.len() > 1
            && let Some(former) = self.identity.members.iter().find(|known| known.id == self.identity.id)
            && let Some(own) = members.iter_mut().find(|known| known.id == former.id)
        {
            own.clone_from(former);
        }
        // Syncing the file blocks this thread, which is acceptable only because the member list rarely changes.
        if self.identity.members != members {
            self.identity.members = members;
            let written = self.directory.write_identity(&self.identity, self.config.format_version);
            written.unwrap_or_else(|failure| self.fail(failure));
        }
        self.show_members();
    }

    /// Publishes the members and the connected peers to other threads.
    pub(super) fn show_members(&self) {
        let infos = self.member_infos();
        let connected = self.network.connected();
        self.shared.update(|status| (status.members, status.connected) = (infos, connected));
    }
}
