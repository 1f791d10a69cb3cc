//! The scheduler's command in the store. `tests/python/cluster/recipes/test_scheduler.py` compares its choices with a twin.

use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::wire::Encode;
use coterie_core::replica::StateMachine as _;
use coterie_core::store::{
    CommandOutcome, Deferrable, Finish, JobLinks, KeptValue, KeyEntry, NewItems, Obstacle, Profile, Put,
    RateRule, SCHEDULER_FROM, Store, StoreCommand, StoreLimits, StoreQuery, StoreRefusal, TakeRequest,
    TaskCounts, TaskRule, WorkBatch,
};

use crate::helpers::bytes;
use crate::wire::hexadecimal;

const HEADER: &str = r#"{"priority": 0, "due": 0.0, "tries": 0, "consumer": ""}"#;

fn reply(store: &mut Store, command: StoreCommand) -> CommandOutcome {
    let Deferrable::Now(answer) = store.operate(store.revision(), command) else { panic!("it waits") };
    answer.reply
}

fn profile() -> Profile {
    let rate = RateRule { key: bytes("limit"), n: 3, per: 60_000 };
    let rule = TaskRule { task: "charge".into(), concurrency: Some(2), rate: Some(rate) };
    Profile { knows_all: false, tasks: vec![rule] }
}

/// Returns a store with one worker, and the jobs `a` to `e`. Only `b` shares its line, with `a`.
fn store_in(semantics: u16) -> Store {
    let mut store = Store::new(StoreLimits::default());
    store.upgrade(semantics);
    store.set_clock(1_000_000);
    let mut put = |key: &str, value: Bytes| reply(&mut store, StoreCommand::Put(Put::new(bytes(key), value)));
    put("q/live+/worker/w", profile().to_bytes());
    put("q/live/consumer/w", Bytes::new());
    for (name, line) in ["a", "b", "c", "d", "e"].into_iter().zip(["a", "a", "c", "d", "e"]) {
        let job = format!(r#"{{"task": "charge", "line": "{line}", "args": []}}"#);
        put(&format!("q/live+/item/{name}"), format!("{HEADER}\n{job}").into());
    }
    store
}

fn exchange(done: &[KeyEntry]) -> StoreCommand {
    let finish = |item: &KeyEntry| {
        let name = item.key.slice(item.key.len() - 1..);
        let key = [b"q/result/", &name[..]].concat().into();
        let kept = KeptValue { key, value: bytes("1"), ttl: Duration::from_secs(600) };
        Finish { name, revision: item.mod_revision, kept: vec![kept] }
    };
    let request = TakeRequest { consumer: bytes("w"), count: 9, now: 5, tries: 3, ..TakeRequest::default() };
    let finishes = done.iter().map(finish).collect();
    StoreCommand::ExchangeItems { queue: bytes("q/"), finishes, request: request.into() }
}

fn addition(names: &[&str]) -> StoreCommand {
    let items = names.iter().map(|name| (bytes(name), bytes("item"))).collect();
    let batch =
        NewItems { header: format!("{HEADER}\n").into(), ticket: bytes("t"), have_rules: false, items };
    StoreCommand::AddItems { queue: bytes("q/"), batch: batch.into() }
}

fn work(store: &mut Store, done: &[KeyEntry]) -> WorkBatch {
    let CommandOutcome::Work(batch) = reply(store, exchange(done)) else { panic!("no batch") };
    *batch
}

fn names(batch: &WorkBatch) -> Vec<u8> {
    batch.taken.iter().filter_map(|item| item.key.last().copied()).collect()
}

#[test]
fn one_command_finishes_jobs_and_takes_those_that_waited_for_them() {
    let mut store = store_in(SCHEDULER_FROM);
    let first = work(&mut store, &[]);
    assert_eq!((&names(&first)[..], first.awaits_end), (&b"ac"[..], true));
    assert_eq!(first.obstacles, [("charge".into(), Obstacle::Concurrency)]);

    let second = work(&mut store, &first.taken);
    assert_eq!((&second.finished[..], &names(&second)[..]), (&[true, true][..], &b"b"[..]));
    assert_eq!(second.obstacles, [("charge".into(), Obstacle::Rate)]);
    assert!(store.get(b"q/result/a").is_some() && store.get(b"q/live+/item/a").is_none());

    let repeated = work(&mut store, &first.taken);
    assert_eq!((repeated.finished, repeated.taken), (vec![false, false], Vec::new()));
}

#[test]
fn one_command_adds_all_items_or_none() {
    let mut store = store_in(SCHEDULER_FROM);
    let revision = store.revision();
    let refused = reply(&mut store, addition(&["x", "y", "y"]));
    assert_eq!(refused, CommandOutcome::Refused(StoreRefusal::DuplicateKey));
    reply(&mut store, addition(&["x", "y"]));
    assert_eq!((store.revision(), &names(&work(&mut store, &[]))[..]), (revision + 1, &b"acxy"[..]));
    assert_eq!(store.get(b"q/ticket/y").map(|entry| entry.value), Some(bytes("t")));
}

#[test]
fn an_earlier_format_refuses_the_commands() {
    for command in [exchange(&[]), addition(&["x"])] {
        let outcome = reply(&mut store_in(SCHEDULER_FROM - 1), command);
        assert_eq!(outcome, CommandOutcome::Refused(StoreRefusal::Malformed));
    }
}

#[test]
fn the_encoding_of_format_11_is_unchanged() {
    let mut store = store_in(SCHEDULER_FROM);
    let command = exchange(&work(&mut store, &[]).taken);
    let counts = TaskCounts {
        task: "charge".into(),
        ready: 1,
        obstacle: Some(Obstacle::Paused),
        in_line: 2,
        blocked: 8,
        delayed: 3,
        running: 4,
        failed: 5,
        oldest: Some(6),
        refused: 7,
        refusal: "why".into(),
    };
    let (dependents, revivable) = (vec![bytes("b")], vec![bytes("c")]);
    let links = JobLinks { dependents, revivable, has_others: true, waits_for_itself: false };
    let written = serde_json::json!({
        "profile": hexadecimal(&profile().to_bytes()),
        "command": hexadecimal(&command.to_bytes()),
        "answer": hexadecimal(&reply(&mut store, command).to_bytes()),
        "addition": hexadecimal(&addition(&["x"]).to_bytes()),
        "query": hexadecimal(&StoreQuery::Tasks { queue: bytes("q/"), now: 5 }.to_bytes()),
        "counts": hexadecimal(&CommandOutcome::Tasks(vec![counts]).to_bytes()),
        "links query": hexadecimal(&StoreQuery::Links { queue: bytes("q/"), name: bytes("a") }.to_bytes()),
        "links": hexadecimal(&CommandOutcome::Links(links).to_bytes()),
    });
    let pinned: serde_json::Value =
        serde_json::from_str(include_str!("../data/store-v11.json")).expect("JSON");
    assert_eq!(written, pinned, "\n{written:#}\n");
}
