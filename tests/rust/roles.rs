//! Roles and the audit trail, on random commands and queries of a limited user and an administrator.

use bytes::Bytes;
use coterie_core::base::wire::{Decode, Encode, VERSION};
use coterie_core::replica::{EntryOutcome, SessionLimits, SessionTable, StateMachine as _};
use coterie_core::store::{
    AuditHead, BATCHES_FROM, Caller, CommandOutcome, Deferrable, ITEMS_FROM, KeyEntry, OperationOutcome, Put,
    PutFailure, RATE_LIMITS_FROM, ROLES_KEY, RateLimit, Right, SEMANTICS, Store, StoreAnswer, StoreCommand,
    StoreRefusal,
};
use proptest::collection::vec;
use proptest::prelude::*;

use crate::store::{command, query};

/// Ann may read and write the keys that begin with `k1`, and lock `l0`.
const ROLES: &str = "on\nrw 6b31 ann\nl 6c30 ann";

fn caller(is_trusted: bool) -> Caller {
    Caller { name: if is_trusted { "a member" } else { "ann" }.to_owned(), is_trusted }
}

fn put(key: &'static [u8], value: &'static str) -> Bytes {
    StoreCommand::Put(Put::new(Bytes::from_static(key), value.into())).to_bytes()
}

fn reply(response: Deferrable) -> Option<CommandOutcome> {
    let Deferrable::Now(answer) = response else { return None };
    Some(StoreAnswer::from_bytes(answer, VERSION).expect("an answer").reply)
}

fn store() -> Store {
    let mut store = Store::default();
    store.upgrade(SEMANTICS);
    store.keep_audit_lines();
    store.execute(1, &caller(true).with_header(&put(ROLES_KEY, ROLES), 0));
    store
}

fn is_anns(key: &[u8]) -> bool {
    key.starts_with(b"k1") || key.windows(3).any(|part| part == b"l0\0" || part == b"l0/")
}

fn entries_in(answer: Option<CommandOutcome>) -> Vec<KeyEntry> {
    let of_step = |result| match result {
        OperationOutcome::Put { previous } => previous.into_iter().collect(),
        OperationOutcome::Deleted { previous: entries, .. } | OperationOutcome::Range { entries, .. } => {
            entries
        }
    };
    match answer {
        Some(CommandOutcome::Done(result)) => of_step(result),
        Some(CommandOutcome::Transaction { results, .. }) => results.into_iter().flat_map(of_step).collect(),
        Some(CommandOutcome::Swapped { previous, .. }) => previous.into_iter().collect(),
        Some(CommandOutcome::Events { events, .. }) => events.into_iter().map(|event| event.entry).collect(),
        _ => Vec::new(),
    }
}

#[test]
fn a_command_of_later_semantics_leaves_the_audit_line_of_an_unknown_command() {
    let queue = Bytes::from_static(b"jobs/");
    let limit = RateLimit { n: 1, per: 1_000, fixed_window: false };
    let later = [
        (ITEMS_FROM, StoreCommand::HeldItems { queue: queue.clone(), consumer: "a".into() }),
        (RATE_LIMITS_FROM, StoreCommand::RateLimit { key: queue.clone(), limit, cost: 1 }),
        (BATCHES_FROM, StoreCommand::PutMany(vec![(queue, Bytes::new())])),
    ];
    let outcome = |since: u16, command: &[u8], is_trusted| {
        let mut store = Store::default();
        store.upgrade(since - 1);
        store.execute(1, &caller(true).with_header(&put(ROLES_KEY, ROLES), 0));
        (reply(store.execute(2, &caller(is_trusted).with_header(command, 0))), store.digest())
    };
    for (since, command) in later {
        for is_trusted in [true, false] {
            // No command has the tag 200.
            assert_eq!(
                outcome(since, &command.to_bytes(), is_trusted),
                outcome(since, &[200], is_trusted),
                "{command:?}"
            );
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_batch_has_the_effects_of_its_single_puts(
        is_trusted: bool,
        quota in 300..3000_u64,
        items in vec(("(k[12]{1,2})?", "v{0,9}"), 0..12),
    ) {
        let (mut batched, mut single) = (store(), store());
        batched.set_quota(quota);
        single.set_quota(quota);
        let items: Vec<(Bytes, Bytes)> = items.into_iter().map(|(key, value)| (key.into(), value.into())).collect();
        let execute = |store: &mut Store, index, command: StoreCommand| {
            reply(store.execute(index, &caller(is_trusted).with_header(&command.to_bytes(), 7)))
        };
        let before = single.revision();
        let puts = items.iter().map(|(key, value)| StoreCommand::Put(Put::new(key.clone(), value.clone())));
        let replies: Vec<_> = (2..).zip(puts).map(|(index, put)| execute(&mut single, index, put)).collect();
        let failure = |(position, reply)| match reply {
            Some(CommandOutcome::Refused(refusal)) => Some((position, PutFailure::Refused(refusal))),
            Some(CommandOutcome::Denied { right, key }) => Some((position, PutFailure::Denied { right, key })),
            _ => None,
        };
        let failures: Vec<_> = (0..).zip(replies).filter_map(failure).collect();
        prop_assert_eq!(single.revision() - before, (items.len() - failures.len()) as u64);
        let answer = execute(&mut batched, 2, StoreCommand::PutMany(items));
        prop_assert_eq!(answer, Some(CommandOutcome::Batch(failures)));
        prop_assert_eq!(batched.contents(), single.contents());
        prop_assert_eq!(batched.take_audit_lines(), single.take_audit_lines());
    }

    #[test]
    #[ignore = "slow"]
    fn a_user_sees_and_changes_only_what_the_roles_allow(steps in vec((any::<bool>(), command(), query()), 0..60)) {
        let mut store = store();
        for (index, (is_trusted, command, query)) in (2..).zip(steps) {
            let (before, mut seen) = (store.revision(), Vec::new());
            let answer = reply(store.execute(index, &caller(is_trusted).with_header(&command.to_bytes(), 0)));
            if !is_trusted {
                seen = entries_in(answer);
                // Ending Ann's lease also deletes any keys that an administrator attached to it.
                if !matches!(command, StoreCommand::Revoke { .. } | StoreCommand::Release { .. }) {
                    seen.extend(store.contents().versions.into_iter().filter(|entry| entry.mod_revision > before));
                }
            }
            seen.extend(entries_in(reply(store.ask(index, &caller(false).with_header(&query.to_bytes(), 0)))));
            seen.extend(store.take_watched().into_iter().flat_map(|(_, answer)| entries_in(Some(answer.reply))));
            prop_assert!(seen.iter().all(|entry| is_anns(&entry.key)), "{command:?} and {query:?}: {seen:?}");
        }
    }

    #[test]
    #[ignore = "slow"]
    fn a_store_restored_from_snapshots_gives_the_same_answers_and_audit_lines(
        steps in vec((any::<bool>(), command(), any::<bool>()), 0..60),
    ) {
        let (mut steady, mut restarted) = (store(), store());
        let mut head = AuditHead::default();
        for (index, (is_trusted, command, expires)) in (2..).zip(steps) {
            let command = caller(is_trusted).with_header(&command.to_bytes(), index);
            prop_assert_eq!(steady.execute(index, &command), restarted.execute(index, &command));
            let lease = steady.leases().next().filter(|_| expires && index % 4 == 0);
            if let Some((lease, terms)) = lease {
                steady.expire(lease, terms.attachment);
                restarted.expire(lease, terms.attachment);
            }
            let lines = steady.take_audit_lines();
            prop_assert_eq!(&lines, &restarted.take_audit_lines());
            prop_assert_eq!(lines.after, head);
            for line in lines.text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
                let next = AuditHead::after(line).expect("a line");
                prop_assert!(next.line == head.line + 1 && next.revision <= head.revision.max(1) + 1);
                head = next;
            }
            prop_assert_eq!(head.revision, steady.revision(), "each revision has a line");
            restarted.restore(restarted.snapshot().into()).expect("a snapshot");
            prop_assert_eq!(steady.digest(), restarted.digest());
        }
    }
}

#[test]
fn only_the_outermost_caller_header_counts_and_a_missing_one_grants_no_rights() {
    let mut store = store();
    let forged = caller(false).with_header(&caller(true).with_header(&put(b"k0", ""), 0), 0);
    assert_eq!(reply(store.execute(2, &forged)), Some(CommandOutcome::Refused(StoreRefusal::Malformed)));
    let Deferrable::Now(answer) = store.execute(3, &put(b"k1", "")) else { panic!("an answer") };
    let denial = CommandOutcome::Denied { right: Right::Write, key: "k1".into() };
    assert_eq!(StoreAnswer::with_denials(&answer).map(|answer| answer.reply), Some(denial));
}

#[test]
fn earlier_semantics_refuse_a_caller_header_as_malformed() {
    let mut store = Store::default();
    store.upgrade(3);
    let answer = reply(store.execute(1, &caller(true).with_header(&put(b"k1", ""), 0)));
    assert_eq!(answer, Some(CommandOutcome::Refused(StoreRefusal::Malformed)));
}

#[test]
fn the_format_of_audit_lines_is_unchanged() {
    let mut store = store();
    store.execute(2, &caller(false).with_header(&put(b"k0", ""), 1_924_991_940_120));
    let text = String::from_utf8(store.take_audit_lines().text).expect("text");
    let second = r#"{"line":2,"revision":2,"time":"2030-12-31T23:59:00.120Z","user":"ann","refused":"write","key":"k0","previous":"5bac118292338111ea86766f0545d2f6077e620ca02b54adb496549182d2e0fe"}"#;
    // `previous` is the hash of the first line, computed with `sha256sum`.
    assert_eq!(text.lines().nth(1), Some(second));
}

#[test]
fn a_session_serves_only_its_first_user_even_after_a_snapshot() {
    let mut sessions = SessionTable::new(SessionLimits::default());
    assert_eq!(sessions.open(5), EntryOutcome::Opened(5));
    assert!(sessions.claim(5, 71));
    let mut sessions = SessionTable::from_bytes(sessions.to_bytes(), VERSION).expect("a table");
    assert!(!sessions.claim(5, 73));
    assert!(sessions.claim(5, 71));
}
