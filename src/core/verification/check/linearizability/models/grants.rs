//! Checks a fenced lock without a search: the tokens determine the order of the grants.
//!
//! If the lock can expire, only that order has to be checked. Otherwise each grant begins a critical *section*,
//! which ends with a release by the same process. A sweep over the history determines which release ends each
//! section, and which acquire operations with unknown outcomes also began a section. The sweep places each
//! acquire at the earliest possible *moment*. A moment is the instant right after a position in the history.
//!
//! If the sweep succeeds, it has found an order. If it fails, there may still be an order, and the search must decide.
//! A history is rejected only for reasons that hold for every order: the tokens contradict the times, or a process has
//! too few or too many releases for its grants.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use super::super::{NEVER, Operation};
use super::lock::LockAction::{self, Acquire, AcquireRefused, Release, ReleaseRefused};

/// Returns the verdict, or `None` if only the search can decide.
pub(super) fn by_tokens(expires: bool, operations: &[Operation<LockAction>]) -> Option<bool> {
    let grants = grants(operations)?;
    if !are_in_order(&grants) {
        return Some(false);
    }
    if expires {
        return Some(true);
    }
    let mut clients = clients(operations, &grants);
    if clients.values().any(|client| client.lacks_releases(&grants) || client.lacks_acquires(&grants)) {
        return Some(false);
    }
    let sections = Sections::of(&clients, &grants)?;
    // The sweep is greedy, so its failure proves nothing and gives `None`, never `Some(false)`.
    Sweep::new(&mut clients, operations).explain(&grants, sections).map(|()| true)
}

/// The positions in the history at which an operation was called and ended.
#[derive(Clone, Copy, Debug)]
struct OperationSpan {
    call: u32,
    end: u32,
}

impl OperationSpan {
    const fn of<A>(operation: &Operation<A>) -> Self {
        Self { call: operation.call, end: operation.end }
    }

    /// Returns the span of an operation whose outcome is unknown.
    const fn from(call: u32) -> Self {
        Self { call, end: NEVER }
    }
}

/// An acquire operation that is known to have succeeded.
#[derive(Clone, Copy, Debug)]
struct Grant {
    process: u32,
    token: u32,
    span: OperationSpan,
    /// The grant cannot take effect before this moment, in any valid order.
    earliest: u32,
    /// The next grant must take effect before this position. It is [`NEVER`] if there is no next grant.
    next_before: u32,
}

/// Returns the known grants sorted by token, or `None` if a grant has no token.
fn grants(operations: &[Operation<LockAction>]) -> Option<Vec<Grant>> {
    let mut grants = Vec::new();
    for operation in operations.iter().filter(|operation| operation.is_known()) {
        if let Acquire { process, token } = operation.action {
            let span = OperationSpan::of(operation);
            grants.push(Grant { process, token: token?, span, earliest: 0, next_before: NEVER });
        }
    }
    grants.sort_unstable_by_key(|grant| (grant.token, grant.span.call));
    // Grants take effect in token order. So a grant cannot take effect until all grants with smaller tokens
    // have been requested. The next grant must take effect before any grant with a greater token has ended.
    let mut earliest = 0;
    let mut next_before = NEVER;
    for grant in &mut grants {
        earliest = earliest.max(grant.span.call);
        grant.earliest = earliest;
    }
    for grant in grants.iter_mut().rev() {
        grant.next_before = next_before;
        next_before = next_before.min(grant.span.end);
    }
    Some(grants)
}

/// Returns whether each token was granted once, and no grant ended before a grant with a smaller token was requested.
fn are_in_order(grants: &[Grant]) -> bool {
    grants.first().is_none_or(|grant| grant.token > 0)
        && grants.windows(2).all(|pair| pair[0].token < pair[1].token)
        && grants.iter().all(|grant| grant.earliest < grant.span.end)
}

/// The operations of one process.
#[derive(Clone, Debug, Default)]
struct LockClient {
    /// The indices of the process's known grants.
    grants: Vec<usize>,
    /// The known releases, in the order of their calls.
    releases: Vec<OperationSpan>,
    /// The refused releases, in the order of their calls.
    refusals: Vec<OperationSpan>,
    /// The call positions of the acquires whose outcome is unknown. These acquires are interchangeable, so
    /// the sweep uses them in order. `acquired` counts how many it has used.
    perhaps_acquired: Vec<u32>,
    acquired: usize,
    /// The call positions of the releases whose outcome is unknown. `released` counts how many the sweep has used.
    perhaps_released: Vec<u32>,
    released: usize,
}

type LockClients = BTreeMap<u32, LockClient>;

fn clients(operations: &[Operation<LockAction>], grants: &[Grant]) -> LockClients {
    let mut clients = LockClients::new();
    for operation in operations {
        let (Acquire { process, .. } | Release { process } | ReleaseRefused { process }) = operation.action
        else {
            continue;
        };
        let client = clients.entry(process).or_default();
        match operation.action {
            Acquire { .. } if !operation.is_known() => client.perhaps_acquired.push(operation.call),
            Release { .. } if !operation.is_known() => client.perhaps_released.push(operation.call),
            Release { .. } => client.releases.push(OperationSpan::of(operation)),
            ReleaseRefused { .. } if operation.is_known() => {
                client.refusals.push(OperationSpan::of(operation));
            }
            _ => {}
        }
    }
    for (number, grant) in grants.iter().enumerate() {
        clients.entry(grant.process).or_default().grants.push(number);
    }
    clients
}

impl LockClient {
    /// Returns whether this process ever failed to release the lock before the lock was granted again.
    fn lacks_releases(&self, grants: &[Grant]) -> bool {
        let perhaps = self.perhaps_released.iter().map(|&call| OperationSpan::from(call));
        // The last grant needs no release: its holder may keep the lock to the end.
        let followed = self.sections(grants).filter(|section| section.end != NEVER);
        !are_matched(followed, self.releases.iter().copied().chain(perhaps).collect())
    }

    /// Returns whether some known release has no matching acquire. A match is either a grant that may last until the
    /// release, or an acquire of unknown outcome. Returns false if releases overlap.
    fn lacks_acquires(&self, grants: &[Grant]) -> bool {
        // The greedy matching works only if the releases end in the same order in which they were called.
        if !self.releases.windows(2).all(|pair| pair[0].end < pair[1].call) {
            return false;
        }
        let perhaps = self.perhaps_acquired.iter().map(|&call| OperationSpan::from(call));
        !are_matched(self.releases.iter().copied(), self.sections(grants).chain(perhaps).collect())
    }

    /// Returns the widest possible span of each critical section that begins with a known grant of this process.
    fn sections(&self, grants: &[Grant]) -> impl Iterator<Item = OperationSpan> {
        self.grants.iter().map(|&it| OperationSpan { call: grants[it].earliest, end: grants[it].next_before })
    }

    /// Returns the earliest moment, no earlier than `at`, at which a critical section can begin. `released`
    /// is the call position of the release that ends it. A release by the lock holder is never refused. So if
    /// a refused release ended before `released`, the section must begin after that release was called.
    fn earliest_start(&self, at: u32, released: u32) -> u32 {
        let from = self.refusals.partition_point(|refusal| refusal.call <= at);
        let within = self.refusals[from..].iter().take_while(|refusal| refusal.call < released);
        within.filter(|refusal| refusal.end <= released).map(|refusal| refusal.call).max().unwrap_or(at)
    }

    /// Returns the latest moment, no later than `next`, at which a critical section that began at `since` can
    /// end. A refused release by the same process must not lie entirely within the section. Returns `None` if
    /// `release` is called too late for the section to end in time.
    fn until(&self, since: u32, release: OperationSpan, next: u32) -> Option<u32> {
        // Moment `n` is right after position `n`, so the last moment within an operation is `end - 1`.
        let latest = next.min(release.end - 1);
        let from = self.refusals.partition_point(|refusal| refusal.call <= since);
        let within = self.refusals[from..].iter().take_while(|refusal| refusal.call < latest);
        let first = within.filter(|refusal| refusal.end <= latest).map(|refusal| refusal.end - 1).min();
        first.map_or(Some(latest), |first| (release.call <= first).then_some(first))
    }

    /// Returns whether this process can explain the `refused` acquire operations by having held the lock
    /// between the moments `free` and `next`. Only its operations with unknown outcomes are considered.
    fn can_hold(&self, free: u32, refused: OperationSpan, next: u32) -> bool {
        let Some(&acquire) = self.perhaps_acquired.get(self.acquired) else { return false };
        let release = self.perhaps_released.get(self.released).copied().unwrap_or(NEVER);
        let since = self.earliest_start(free.max(acquire), release.min(next));
        let release = OperationSpan::from(release.max(since));
        let fits = since < refused.end && release.call <= next;
        fits && self.until(since, release, next).is_some_and(|until| refused.call <= until)
    }
}

/// Returns whether each span can be matched with a distinct partner that overlaps it. `spans` must be sorted. Each
/// span takes the overlapping partner that ends first, since that partner is the least useful for later spans.
fn are_matched(mut spans: impl Iterator<Item = OperationSpan>, mut partners: Vec<OperationSpan>) -> bool {
    partners.sort_unstable_by_key(|partner| partner.call);
    let mut partners = partners.into_iter().peekable();
    let mut begun = BinaryHeap::new();
    spans.all(|span| {
        while let Some(partner) = partners.next_if(|partner| partner.call < span.end) {
            begun.push(Reverse(partner.end));
        }
        while begun.peek().is_some_and(|&Reverse(end)| end <= span.call) {
            begun.pop();
        }
        begun.pop().is_some()
    })
}

/// The assignment of releases to grants.
#[derive(Debug)]
struct Sections {
    /// For each grant, its known release, or `None` if the release is unknown or there is none.
    releases: Vec<Option<OperationSpan>>,
    /// Each release whose matching acquire has an unknown outcome, and its process. Sorted by end, latest first.
    unmatched: Vec<(OperationSpan, u32)>,
}

impl Sections {
    /// Assigns the releases. Returns `None` if a process had several operations in progress at once.
    fn of(clients: &LockClients, grants: &[Grant]) -> Option<Self> {
        let mut sections = Self { releases: vec![None; grants.len()], unmatched: Vec::new() };
        for (&process, client) in clients {
            let mut changes: Vec<_> = client.grants.iter().map(|&it| (grants[it].span, Some(it))).collect();
            changes.extend(client.releases.iter().map(|&release| (release, None)));
            changes.sort_unstable_by_key(|(span, _)| span.call);
            if !changes.windows(2).all(|pair| pair[0].0.end < pair[1].0.call) {
                return None;
            }
            let mut held: Option<usize> = None;
            for (span, grant) in changes {
                if grant.is_some() {
                    held = grant;
                    continue;
                }
                // If another process held the lock between this process's last grant and this release, the
                // release belongs to an acquire operation whose outcome is unknown.
                match held.take().filter(|&number| span.call < grants[number].next_before) {
                    Some(number) => sections.releases[number] = Some(span),
                    None => sections.unmatched.push((span, process)),
                }
            }
        }
        // Sort in descending order, because the sweep pops the releases from the back.
        sections.unmatched.sort_unstable_by_key(|(release, _)| Reverse(release.end));
        Some(sections)
    }

    /// For each grant, returns the earliest moment at which an extra grant can be inserted after it. No grant
    /// can be inserted between two consecutive tokens.
    fn room(&self, grants: &[Grant]) -> Vec<u32> {
        let mut room = vec![0; grants.len()];
        for number in (0..grants.len()).rev() {
            let own = grants[number].span.call.max(self.releases[number].map_or(0, |release| release.call));
            let follows = grants.get(number + 1).filter(|next| next.token == grants[number].token + 1);
            room[number] = if follows.is_some() { own.max(room[number + 1]) } else { own };
        }
        room
    }
}

/// A critical section that has begun.
#[derive(Clone, Copy, Debug)]
struct Section {
    process: u32,
    /// The moment at which the lock was acquired.
    since: u32,
    /// The release that ends the section, if known.
    release: Option<OperationSpan>,
}

/// Places critical sections one after the other. A method returns `None` if it finds no way to continue.
#[derive(Debug)]
struct Sweep<'a> {
    clients: &'a mut LockClients,
    /// The refused acquire operations, in call order. `explained` counts how many already overlap a critical section.
    refusals: Vec<OperationSpan>,
    explained: usize,
    held: Option<Section>,
    /// The fencing token of the latest critical section that was placed.
    token: u32,
    /// The token of the next known grant, or [`NEVER`] if none is left.
    next_token: u32,
}

impl<'a> Sweep<'a> {
    fn new(clients: &'a mut LockClients, operations: &[Operation<LockAction>]) -> Self {
        let is_refused = |it: &&Operation<_>| it.action == AcquireRefused && it.is_known();
        let refusals = operations.iter().filter(is_refused).map(OperationSpan::of).collect();
        Self { clients, refusals, explained: 0, held: None, token: 0, next_token: NEVER }
    }

    fn explain(mut self, grants: &[Grant], sections: Sections) -> Option<()> {
        let room = sections.room(grants);
        let Sections { releases, mut unmatched } = sections;
        for ((grant, release), room) in grants.iter().zip(releases).zip(room) {
            self.next_token = grant.token;
            while let Some((first, process)) =
                unmatched.pop_if(|it| self.comes_first(*it, grant, release, room))
            {
                self.perhaps(process, first)?;
            }
            self.begin(grant.process, grant.span, release)?;
            // The sweep uses up a token whenever it places an acquire operation of unknown outcome. Fail if
            // this grant's token was used up in that way.
            self.token = (self.token < grant.token).then_some(grant.token)?;
        }
        self.next_token = NEVER;
        while let Some((release, process)) = unmatched.pop() {
            self.perhaps(process, release)?;
        }
        let release = self.release();
        let is_late = self.held.is_some_and(|held| held.release.is_some()) && release.call >= release.end;
        if is_late { None } else { self.close(release, NEVER) }
    }

    /// Returns whether to place an extra critical section before `grant`. That section begins with an acquire
    /// of unknown outcome and ends with the release `first`. It goes before the grant in three cases: it ends
    /// too early to follow the grant, it does not delay the grant, or it explains refused acquires. `room` is
    /// the earliest moment at which the section could be placed after the grant.
    fn comes_first(
        &self,
        (first, process): (OperationSpan, u32),
        grant: &Grant,
        release: Option<OperationSpan>,
        room: u32,
    ) -> bool {
        let granted = self.release().call.max(grant.span.call);
        let released = release.map_or_else(|| self.next_release(grant.process), |release| release.call);
        if granted.max(released).max(room) >= first.end {
            return true;
        }
        let client = &self.clients[&process];
        let Some(&acquire) = client.perhaps_acquired.get(client.acquired) else { return false };
        let by = acquire.max(first.call);
        // The section needs a token of its own, between the last granted token and the token of `grant`.
        let fits = self.token + 1 < grant.token && by < grant.span.end;
        fits && (by <= granted || self.leaves_refusals(granted))
    }

    /// Returns whether starting the next critical section at moment `next` would leave a refused acquire unexplained.
    fn leaves_refusals(&self, next: u32) -> bool {
        let Some(held) = self.held else { return self.unexplained(None, next).1.is_some() };
        let until = self.clients[&held.process].until(held.since, self.release(), next);
        until.is_some() && self.unexplained(until, next).1.is_some()
    }

    /// Returns the call position of the next unanswered release that could end a new critical section of `process`.
    fn next_release(&self, process: u32) -> u32 {
        let takes_one = |held: Section| held.process == process && held.release.is_none();
        let client = &self.clients[&process];
        let next = client.released + usize::from(self.held.is_some_and(takes_one));
        client.perhaps_released.get(next).copied().unwrap_or(NEVER)
    }

    /// Returns the span of the release that ends the current critical section. The span starts at the first
    /// moment at which the release can take effect.
    fn release(&self) -> OperationSpan {
        let Some(Section { process, since, release }) = self.held else { return OperationSpan::from(0) };
        let client = &self.clients[&process];
        let unknown = || client.perhaps_released.get(client.released).map(|&call| OperationSpan::from(call));
        let release = release.or_else(unknown).unwrap_or(OperationSpan::from(NEVER));
        OperationSpan { call: release.call.max(since), ..release }
    }

    /// Begins a critical section whose acquire operation has an unknown outcome. `release` ends the section.
    fn perhaps(&mut self, process: u32, release: OperationSpan) -> Option<()> {
        self.token = (self.token + 1 < self.next_token).then_some(self.token + 1)?;
        let client = self.clients.get_mut(&process)?;
        let &call = client.perhaps_acquired.get(client.acquired)?;
        client.acquired += 1;
        self.begin(process, OperationSpan::from(call), Some(release))
    }

    /// Ends the current critical section and begins a new one.
    fn begin(&mut self, process: u32, acquire: OperationSpan, release: Option<OperationSpan>) -> Option<()> {
        let before = self.release();
        let released = release.map_or_else(|| self.next_release(process), |release| release.call);
        let since = self.clients[&process].earliest_start(before.call.max(acquire.call), released);
        if before.call >= before.end || since >= acquire.end {
            return None;
        }
        self.close(before, since)?;
        self.held = Some(Section { process, since, release });
        Some(())
    }

    /// Ends the current critical section no later than moment `next`. Checks that the lock may have been held
    /// during each refused acquire operation up to that moment.
    fn close(&mut self, release: OperationSpan, next: u32) -> Option<()> {
        let Some(held) = self.held else { return self.explain_refusals(None, next) };
        if held.release.is_none() {
            self.clients.get_mut(&held.process)?.released += 1;
        }
        let until = self.clients[&held.process].until(held.since, release, next)?;
        self.explain_refusals(Some(until), next)
    }

    /// Checks that the lock may have been held during each refused acquire that was called by moment `next`.
    /// It may have been held in the critical section that ends at moment `until`, in the section that begins
    /// at `next`, or in a section between them that consists of operations of unknown outcome.
    fn explain_refusals(&mut self, until: Option<u32>, next: u32) -> Option<()> {
        let (explained, refused) = self.unexplained(until, next);
        self.explained = explained;
        refused.map_or(Some(()), |refused| self.between(until.unwrap_or(0), refused, next))
    }

    /// Returns the number of refused acquire operations that were called at or before moment `next`. If some
    /// of them overlap no critical section, also returns their latest call and their earliest end, as a span.
    fn unexplained(&self, until: Option<u32>, next: u32) -> (usize, Option<OperationSpan>) {
        let called = self.refusals[self.explained..].iter().take_while(|refusal| refusal.call <= next);
        let mut count: usize = 0;
        let mut all: Option<OperationSpan> = None;
        for refusal in called {
            count += 1;
            if until.is_none_or(|until| until < refusal.call) && refusal.end <= next {
                let end = all.map_or(NEVER, |all| all.end).min(refusal.end);
                all = Some(OperationSpan { call: refusal.call, end });
            }
        }
        (self.explained + count, all)
    }

    /// Explains refused acquire operations by inserting a critical section between the moments `free` and
    /// `next`. The section consists of operations of unknown outcome, all from one process. It must begin
    /// before the first of the refused acquires ends, and last until all of them have been called.
    fn between(&mut self, free: u32, refused: OperationSpan, next: u32) -> Option<()> {
        self.token = (self.token + 1 < self.next_token).then_some(self.token + 1)?;
        // Choose the first suitable process. If that turns out to be the wrong choice for later refusals, the
        // sweep fails and the search decides.
        let (_, client) = self.clients.iter_mut().find(|(_, client)| client.can_hold(free, refused, next))?;
        client.acquired += 1;
        client.released += 1;
        Some(())
    }
}
