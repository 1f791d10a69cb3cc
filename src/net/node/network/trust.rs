//! Identifies the remote party of a connection, and closes the connection if that party is no longer trusted.
//!
//! The watches and pending requests of a connection each hold a copy of the caller's identity. When the
//! identity changes, making the client reconnect is simpler than updating every copy.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::store::Caller;
use tokio::sync::Notify;
use tokio::time::sleep;
use x509_parser::time::ASN1Time;

use super::{AgreedConnection, MemberNetwork};
use crate::node::clock;
use crate::node::log::LogLevel;
use crate::rpc::{
    CertificateDefect, CertificateOwner, ConnectionParty, CredentialError, KnownMember, OwnCertificate,
    PresentedCertificate, Secret, Tls,
};

/// A member's view of the members' certificates and of the roles.
#[derive(Default)]
pub(super) struct MemberTrust {
    /// Whether roles are enabled, according to the entries that this member has applied so far.
    has_roles: Cell<bool>,
    /// Whether this member has caught up with a majority since it started. Until then, it assumes roles may be enabled.
    knows_roles: Cell<bool>,
    /// For each member that this member has dialled, the owner of the certificate that it presented.
    pub(super) dialled: RefCell<BTreeMap<NodeId, CertificateOwner>>,
    /// The ids of former members. They cannot be derived from the address book and the membership, because the
    /// address book may also list members that were added while this member was offline.
    pub(super) removed: RefCell<BTreeSet<NodeId>>,
    /// The initial members of a cluster restored from a backup. It may have roles enabled even before it is formed.
    expected: RefCell<Vec<KnownMember>>,
    /// Signals that open connections must be checked again.
    pub(super) changed: Notify,
}

/// How often the certificate files are checked for a new revocation list.
const RELOAD_EVERY: Duration = Duration::from_secs(1);
/// How long a removed member stays connected. A removed leader needs this time to commit its own removal.
const REMOVED_LINGER: Duration = Duration::from_secs(1);
/// A member warns daily during this many days before a certificate expires.
const WARNED_DAYS: i64 = 30;

impl MemberNetwork {
    pub(in crate::node) fn has_roles(&self) -> bool {
        self.trust.has_roles.get()
    }

    pub(in crate::node) fn knows_roles(&self) -> bool {
        self.trust.knows_roles.get()
    }

    /// Lets these members connect until the cluster is formed.
    pub(in crate::node) fn expect_peers(&self, initial: Vec<KnownMember>) {
        self.trust.expected.replace(initial);
    }

    /// Notes whether roles are on.
    pub(in crate::node) fn set_roles(&self, are_on: bool) {
        if self.trust.has_roles.replace(are_on) != are_on {
            self.log.write(LogLevel::Info, format!("roles are {}", if are_on { "on" } else { "off" }));
            self.trust.changed.notify_waiters();
        }
    }

    /// Notes that this member has applied all entries that were committed when it started.
    pub(in crate::node) fn confirm_roles(&self) {
        if self.trust.knows_roles.replace(true) {
            return;
        }
        // The membership is now up to date, so any id that is in the address book but not in the membership
        // belongs to a former member.
        let members = self.members.borrow();
        let address_book = self.address_book.borrow();
        self.trust.removed.borrow_mut().extend(address_book.keys().filter(|id| !members.contains(**id)));
        self.trust.changed.notify_waiters();
    }

    /// Returns whether a peer is a former member.
    pub(in crate::node) fn is_removed(&self, id: NodeId) -> bool {
        self.trust.removed.borrow().contains(&id) && !self.members.borrow().contains(id)
    }

    /// Returns whether a certificate belongs to a member. Always returns true without TLS. A member's
    /// certificate need not carry the member's name, and several members may share a certificate.
    pub(in crate::node) fn is_of_a_member(&self, certificate: Option<&PresentedCertificate>) -> bool {
        let dialled = self.trust.dialled.borrow();
        let address_book = self.address_book.borrow();
        let Some((certificate, tls)) = certificate.zip(self.tls.as_ref()) else { return true };
        let has_it = |id| {
            dialled.get(&id) == Some(&certificate.owner)
                || address_book.get(&id).is_some_and(|known| known.name == certificate.name())
        };
        certificate.owner == tls.owner() || self.members.borrow().each().any(has_it)
    }

    /// Returns whether the owner of a certificate may connect as a member.
    pub(super) fn may_be_peer(&self, certificate: Option<&PresentedCertificate>) -> bool {
        // Assume roles are enabled until this member has caught up, unless it is in no cluster and so has
        // nothing to protect.
        let may_have_roles = self.has_roles() || !(self.knows_roles() || self.members.borrow().is_empty());
        let Some(certificate) = certificate.filter(|_| may_have_roles) else { return true };
        let dialled = self.trust.dialled.borrow();
        // Accept any peer in the address book, even if it is not in the membership. If the leader was added while
        // this member was offline, this member knows of the leader only from the other members' address books.
        let has_it = |known: &KnownMember| match (dialled.get(&known.id), &certificate.owner) {
            (Some(owner), _) if *owner == certificate.owner => true,
            (_, CertificateOwner::Named(name)) => *name == known.name,
            (owner, CertificateOwner::Unnamed(_)) => {
                owner.is_none() && certificate.is_valid_at(&known.address)
            }
        };
        self.is_of_a_member(Some(certificate))
            || self.address_book.borrow().values().any(|known| !self.is_removed(known.id) && has_it(known))
            || (self.members.borrow().is_empty() && self.trust.expected.borrow().iter().any(has_it))
            // If all other members were replaced while this one was offline, only the settings list their replacements.
            || (!self.knows_roles() && self.config.peers.contains_key(certificate.name()))
    }

    /// Returns a client's identity.
    pub(super) fn identify(&self, connection: &AgreedConnection) -> Caller {
        let certificate = connection.certificate.as_ref();
        let hello = &connection.agreement.hello;
        let is_of_a_member = self.is_of_a_member(certificate);
        let name = certificate.map_or("", PresentedCertificate::name);
        let user = hello.user().filter(|_| self.secret.is_some() || connection.is_secret_tls);
        // Accept the user name from the handshake only if the client has no certificate of its own. Otherwise a client
        // that knows the cluster's secret could derive any user's secret, and so bypass its certificate's roles.
        let user = user.filter(|_| is_of_a_member || name.is_empty());
        Caller { name: user.unwrap_or(name).to_owned(), is_trusted: is_of_a_member && user.is_none() }
    }

    /// Waits until an incoming connection from a peer must be closed.
    pub(super) async fn dismissal_of_peer(&self, certificate: Option<&PresentedCertificate>) {
        let is_stranger = || self.has_roles() && !self.may_be_peer(certificate);
        let removal = async {
            loop {
                while !is_stranger() {
                    self.trust.changed.notified().await;
                }
                sleep(REMOVED_LINGER).await;
                if is_stranger() {
                    return;
                }
            }
        };
        tokio::select! {
            () = removal => {}
            () = self.dismissal(certificate, || false) => {}
        }
    }

    /// Waits until a certificate is revoked, or `has_lost_trust` returns true. Waits forever without TLS.
    pub(super) async fn dismissal(
        &self,
        certificate: Option<&PresentedCertificate>,
        has_lost_trust: impl Fn() -> bool,
    ) {
        let Some((certificate, tls)) = certificate.zip(self.tls.as_ref()) else {
            return std::future::pending().await;
        };
        // Check for revocation after each reload of the certificate files, which starts a new generation. The
        // handshake does not record which generation it checked, so assume the oldest, 0.
        let mut checked = 0;
        let why = loop {
            let generation = tls.generation();
            if std::mem::replace(&mut checked, generation) != generation && tls.is_revoked(certificate) {
                break "is revoked";
            }
            if has_lost_trust() {
                break "is no longer that of a member";
            }
            self.trust.changed.notified().await;
        };
        let text = format!("closed a connection, because the certificate of {:?} {why}", certificate.name());
        self.log.once(LogLevel::Warning, text);
    }

    /// Reloads changed certificates on a timer, so that revocations apply to open connections even if nobody connects.
    /// Logs each problem of this member's own certificate when it appears.
    pub(in crate::node) async fn keep_reloading(self: Rc<Self>) {
        let mut announced = 0;
        let mut logged = Vec::new();
        while let Some(generation) = self.tls.as_ref().map(Tls::generation) {
            if std::mem::replace(&mut announced, generation) != generation {
                self.trust.changed.notify_waiters();
            }
            let problems = self.certificate_problems();
            for (level, text) in problems.iter().filter(|problem| !logged.contains(*problem)) {
                self.log.write(*level, text.clone());
            }
            logged = problems;
            sleep(RELOAD_EVERY).await;
            self.certificate_trouble();
        }
    }

    /// Returns the certificate that this member presents.
    pub(in crate::node) fn own_certificate(&self) -> Option<Arc<OwnCertificate>> {
        self.tls.as_ref().map(Tls::certificate)
    }

    /// Returns why this member's peers must refuse its certificate, if it has peers.
    pub(in crate::node) fn certificate_refusal(&self) -> Option<String> {
        let tls = self.tls.as_ref()?;
        let has_peers = match self.members.borrow().each().count() {
            0 => self.config.peers.len() > 1 || self.config.joins,
            count => count > 1,
        };
        // While a cluster switches to a secret, peers that refuse the certificate use the secret.
        if !has_peers || self.secret_tls.is_some() {
            return None;
        }
        let certificate = tls.certificate();
        let refusal_at = |address: &str| certificate.defect_at(address).filter(|it| it.is_certain);
        // Peers also try the address in their settings.
        let given = self.config.peers.get(&self.config.name);
        let as_server = refusal_at(&self.own.borrow().address)
            .filter(|_| given.is_none_or(|address| refusal_at(address).is_some()));
        let why = as_server.map(|it| it.why).or_else(|| Some(tls.check_dialling().err()?.to_string()))?;
        Some(format!("its peers must refuse it, because {why}"))
    }

    /// Returns the log records that describe what is wrong with this member's certificate, or soon will be.
    fn certificate_problems(&self) -> Vec<(LogLevel, String)> {
        let Some(certificate) = self.own_certificate() else { return Vec::new() };
        let address = &self.own.borrow().address;
        let mut problems = Vec::new();
        if let Some(refusal) = self.certificate_refusal() {
            problems.push((LogLevel::Error, format!("is not ready: {refusal}")));
        } else if let Some(CertificateDefect { why, .. }) = certificate.defect_at(address) {
            problems.push((LogLevel::Warning, format!("connections to {address} may fail, because {why}")));
        }
        let warnings = [
            expiry_warning("its certificate", certificate.expiry()),
            expiry_warning("the certificate of its authority", certificate.authority_expiry()),
        ];
        problems.extend(warnings.into_iter().flatten().map(|text| (LogLevel::Warning, text)));
        problems
    }

    /// Reloads the secret and the certificates if their files have changed. Logs any errors.
    pub(super) fn reload_credentials(&self) {
        self.certificate_trouble();
        self.secret_trouble();
    }

    /// Reloads the secret from its file. Returns an error message if the file cannot be used.
    pub(in crate::node) fn secret_trouble(&self) -> Option<String> {
        let reload = |secret: &Secret| secret.reload(ConnectionParty::Peer).err();
        // Avoid a second reload: without certificates, `secret` and `secret_tls` hold the same secret if both are set.
        let next = self.secret_tls.as_ref().filter(|_| self.tls.is_some() || self.secret.is_none());
        let error = self.secret.as_ref().and_then(reload).or(next.and_then(|it| reload(&it.secret)))?;
        self.log.once(LogLevel::Warning, format!("keeps its earlier secret: {error}"));
        Some(error.to_string())
    }

    /// Reloads the certificate files if they have changed. Returns an error if they cannot be used.
    pub(in crate::node) fn certificate_trouble(&self) -> Option<CredentialError> {
        let tls = self.tls.as_ref()?;
        let reloaded = tls.reload();
        match &reloaded {
            Ok(true) => self.log.write(LogLevel::Info, "uses new certificates".to_owned()),
            Ok(false) => {}
            Err(why) => self.log.once(LogLevel::Warning, format!("keeps its earlier certificates: {why}")),
        }
        // A server-only certificate is no problem for a member that is alone, because it dials nobody.
        let dialling = tls.check_dialling().err().filter(|_| self.members.borrow().each().count() > 1);
        reloaded.err().or(dialling)
    }
}

/// Returns a warning if a certificate expires soon. Its text changes once a day.
fn expiry_warning(certificate: &str, expiry: Option<i64>) -> Option<String> {
    let seconds = expiry?.saturating_sub_unsigned(clock::unix_time().as_secs());
    let when = match seconds.div_euclid(86_400) {
        ..0 => "has expired".to_owned(),
        0 => "expires within a day".to_owned(),
        days @ 1..WARNED_DAYS => format!("expires within {} days", days + 1),
        _ => return None,
    };
    let date = ASN1Time::from_timestamp(expiry?).ok()?;
    Some(format!("{certificate} {when} ({date}): renew it, and replace its file"))
}
