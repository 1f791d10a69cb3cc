//! The commands of format 11 are in stored logs, so they must have the effects that they had in release 0.11.0.
//!
//! `tests/data/store-v11-replay.json` has what that release made of some seeded logs. Any change to [`Log`] changes
//! those logs. So leave it as it is, and give the commands of a later format a log of their own.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::wire::Encode;
use coterie_core::replica::StateMachine as _;
use coterie_core::store::{
    CommandOutcome, Compare, ComparedValue, Comparison, Deferrable, Finish, KeptValue, KeyEntry, KeyRange,
    NewItems, OperationOutcome, Profile, Put, PutLease, RateRule, SCHEDULER_FROM, Store, StoreCommand,
    StoreLimits, StoreOperation, TakeRequest, TaskRule, WorkBatch,
};

use crate::helpers::bytes;

const SEEDS: [u64; 3] = [1, 2, 3];
const COMMANDS: u64 = 2000;
/// The number of commands between two recorded hashes.
const CHECKPOINT: u64 = 200;
const QUEUE: &str = "coterie/queue/q/";
const ITEMS: [&str; 2] = ["live/item/", "live+/item/"];
/// The names of the tasks, sorted, each also as it stands in the key of its pause.
const TASKS: [(&str, &str); 4] =
    [("charge", "charge"), ("mail", "mail"), ("rare", "rare"), ("shop/sum up", "shop%2Fsum%20up")];
const NOTES: [&str; 7] = ["progress", "error", "final", "returned", "canceled", "handler", "retry"];

/// What the logs must bring about, and how often at least.
const COVERAGE: [(&str, u64); 19] = [
    ("taken", 1000),
    ("taken in a line", 100),
    ("taken as a chore", 100),
    ("taken without a lease", 10),
    ("taken after a loss", 10),
    ("finished", 300),
    ("finished too late", 10),
    ("outcome kept", 10),
    ("exhausted", 10),
    ("expired consumer", 10),
    ("garbage", 300),
    ("batch added", 30),
    ("returned", 100),
    ("held", 30),
    ("Paused", 10),
    ("NoWorker", 10),
    ("Concurrency", 10),
    ("Rate", 10),
    ("RateKey", 10),
];

/// Invents commands as producers and workers would send them, and applies them to a store.
struct Log {
    store: Store,
    /// The state of `SplitMix64`. The test has its own generator and hash, so that no other code can change them.
    random: u64,
    /// FNV-1a of all answers and digests so far.
    hash: u64,
    checkpoints: Vec<String>,
    commands: u64,
    /// Milliseconds since 1970.
    clock: u64,
    jobs: Vec<String>,
    /// The leases of the living consumers. The id of a consumer is `c` and its lease.
    consumers: Vec<u64>,
    taken: Vec<KeyEntry>,
    /// The keys that the scheduler deletes once no job needs them.
    collectable: BTreeSet<Bytes>,
    seen: BTreeMap<String, u64>,
}

fn key(path: &str) -> Bytes {
    format!("{QUEUE}{path}").into()
}

fn put(path: &str, value: impl Into<Bytes>) -> StoreOperation {
    StoreOperation::Put(Put::new(key(path), value.into()))
}

fn delete(key: Bytes) -> StoreOperation {
    StoreOperation::Delete { keys: KeyRange::One(key), previous: false }
}

fn seconds(milliseconds: u64) -> String {
    format!("{}.{:03}", milliseconds / 1000, milliseconds % 1000)
}

fn ticket(milliseconds: u64) -> Vec<u8> {
    (milliseconds as f64 / 1000.0).to_be_bytes().into()
}

fn header(priority: &str, due: u64, tries: u64, consumer: &str) -> String {
    let due = seconds(due);
    format!(r#"{{"priority": {priority}, "due": {due}, "tries": {tries}, "consumer": "{consumer}"}}"#) + "\n"
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).expect("text")
}

fn name_of(item: &KeyEntry) -> &str {
    text(&item.key).rsplit('/').next().expect("a name")
}

/// Returns a member of an item's header, as JSON.
fn field<'a>(item: &'a KeyEntry, name: &str) -> &'a str {
    let (_, rest) = text(&item.value).split_once(&format!(r#""{name}": "#)).expect("a header");
    rest.split([',', '}']).next().expect("a value")
}

fn tries_of(item: &KeyEntry) -> u64 {
    field(item, "tries").parse().expect("a number")
}

fn job_of(item: &KeyEntry) -> &str {
    text(&item.value).split_once('\n').expect("a header").1
}

/// Returns a job with other rules. An item that is no job stays as it is.
fn with_rules(job: &str, rules: &str) -> String {
    let Some((head, rest)) = job.split_once(r#", "args": "#) else { return job.into() };
    let head = head.split(r#", "rules": "#).next().expect("a task");
    format!(r#"{head}, "rules": {{{rules}}}, "args": {rest}"#)
}

fn removal(item: &KeyEntry) -> Vec<StoreOperation> {
    vec![delete(item.key.clone()), delete(key(&format!("ticket/{}", name_of(item))))]
}

/// Returns the steps that replace an item with one under the prefix for rules.
fn rewriting(item: &KeyEntry, value: String) -> Vec<StoreOperation> {
    let path = format!("{}{}", ITEMS[1], name_of(item));
    let moved = (key(&path) != item.key).then(|| delete(item.key.clone()));
    [put(&path, value)].into_iter().chain(moved).collect()
}

impl Log {
    fn run(seed: u64) -> Self {
        let mut log = Self {
            store: Store::new(StoreLimits::default()),
            random: seed,
            hash: 0xcbf2_9ce4_8422_2325,
            checkpoints: Vec::new(),
            commands: 0,
            clock: 1_800_000_000_000,
            jobs: vec!["gone".into()],
            consumers: Vec::new(),
            taken: Vec::new(),
            collectable: BTreeSet::new(),
            seen: BTreeMap::new(),
        };
        log.store.upgrade(SCHEDULER_FROM);
        log.store.set_clock(log.clock);
        while log.commands < COMMANDS {
            match log.below(100) {
                0..20 => log.enqueue(),
                20..22 => log.add_items(),
                22..47 => log.exchange(),
                47..67 => log.end_try(),
                67..72 => log.steer(),
                72..83 => log.write_beside_jobs(),
                83..86 => log.pause_or_resume(),
                86..90 => log.change_consumers(),
                90..92 => log.ask_for_held_items(),
                _ => {
                    let longest = log.pick(&[100, 2000, 20_000]);
                    log.clock += log.below(longest);
                    log.store.set_clock(log.clock);
                }
            }
        }
        log
    }

    // Random choices

    fn below(&mut self, limit: u64) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ (self.random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % limit
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }

    fn new_name(&mut self) -> String {
        let name = format!("{:08x}", self.below(1 << 32));
        self.jobs.push(name.clone());
        name
    }

    /// Returns the name of a job in any state, mostly of a recent one.
    fn any_name(&mut self) -> String {
        let count = self.jobs.len() as u64;
        let window = self.pick(&[4, 16, 64]).min(count);
        let at = count - 1 - self.below(window);
        self.jobs[at as usize].clone()
    }

    fn any_consumer(&mut self) -> String {
        match self.below(20) {
            0 => String::new(),
            _ if self.consumers.is_empty() => "c0".into(),
            1 => "c0".into(),
            _ => format!("c{}", self.pick(&self.consumers.clone())),
        }
    }

    fn any_taken(&mut self) -> Option<KeyEntry> {
        let count = self.taken.len() as u64;
        let at = (count > 0).then(|| self.below(count))?;
        Some(self.taken.remove(at as usize))
    }

    fn any_due(&mut self) -> u64 {
        match self.below(40) {
            0 => 32_503_680_000_000, // the time of a job that release 0.10.0 has parked
            1..9 => self.clock - 2000 + self.below(20_000),
            _ => 0,
        }
    }

    fn any_priority(&mut self) -> &'static str {
        self.pick(&["0", "0", "0", "0", "0", "-1", "1", "-100000000000000000000"])
    }

    fn any_bytes(&mut self) -> Vec<u8> {
        (0..self.below(12)).map(|_| self.below(256) as u8).collect()
    }

    fn any_profile(&mut self) -> Profile {
        let mut tasks = Vec::new();
        for (task, _) in TASKS {
            if self.one_in(5) || (task == "rare" && self.one_in(2)) {
                continue;
            }
            let concurrency = self.one_in(6).then(|| 1 + self.below(3));
            let rate = self.one_in(6).then(|| {
                let own = format!("coterie/rate_limits/tasks.q/{task}");
                let key =
                    bytes(self.pick(&[&own, &own, "coterie/rate_limits/partner/", "coterie/queue/q/rate"]));
                RateRule { key, n: 1 + self.below(4), per: self.pick(&[1000, 10_000]) }
            });
            tasks.push(TaskRule { task: task.into(), concurrency, rate });
        }
        Profile { knows_all: self.one_in(8), tasks }
    }

    /// Returns the bytes of an item, and the jobs that it needs.
    fn any_job(&mut self, has_rules: bool) -> (String, BTreeSet<String>) {
        if self.one_in(30) {
            return ("no job".into(), BTreeSet::new());
        }
        let (task, _) = self.pick(&TASKS);
        let mut members = vec![match self.below(12) {
            0 => format!(r#""tagged": true, "task": "{task}""#),
            1 => format!(r#""tagged": true, "task": "{task} (for workers newer than 0.9.0)""#),
            _ => format!(r#""task": "{task}""#),
        }];
        let (mut rules, mut needs) = (Vec::new(), BTreeSet::new());
        // The value of a plain item may look like a job with a line and rules.
        if has_rules || self.one_in(10) {
            if self.one_in(2) {
                members.push(format!(r#""line": "customer/{}""#, self.below(8)));
            }
            if self.one_in(2) {
                needs = (0..=self.below(3)).map(|_| self.any_name()).collect();
                let names: Vec<_> = needs.iter().map(|name| format!(r#""{name}""#)).collect();
                rules.extend(self.one_in(4).then(|| r#""allow_failures": true"#.to_string()));
                rules.push(format!(r#""needs": [{}]"#, names.join(", ")));
            }
            let soon = seconds(self.clock - 1000 + self.below(8000));
            match self.below(16) {
                0..3 => rules.push(format!(r#""expires": {soon}"#)),
                3 => rules.push(format!(r#""unique_until": {soon}"#)),
                4 => rules.push(r#""held": true"#.into()),
                5 => rules.push(r#""writes": 2"#.into()),
                6 => rules.push(format!(r#""handles": "{}""#, self.any_name())),
                _ => {}
            }
        }
        if !rules.is_empty() {
            members.push(format!(r#""rules": {{{}}}"#, rules.join(", ")));
        }
        (format!(r#"{{{}, "args": [], "kwargs": {{}}}}"#, members.join(", ")), needs)
    }

    // Applying commands

    fn apply(&mut self, command: StoreCommand) -> CommandOutcome {
        self.commands += 1;
        let Deferrable::Now(answer) = self.store.operate(self.commands, command) else { panic!("it waits") };
        for byte in answer.to_bytes().into_iter().chain(self.store.digest().to_le_bytes()) {
            self.hash = (self.hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
        if self.commands.is_multiple_of(CHECKPOINT) {
            self.checkpoints.push(format!("{:016x}", self.hash));
        }
        if self.commands == COMMANDS / 2 {
            let snapshot = self.store.snapshot();
            self.store = Store::new(StoreLimits::default());
            self.store.restore(snapshot.into()).expect("a snapshot");
        }
        answer.reply
    }

    /// Applies a transaction, on condition that an item is unchanged.
    fn commit(&mut self, item: Option<&KeyEntry>, success: Vec<StoreOperation>) {
        for step in &success {
            if let StoreOperation::Put(Put { key, .. }) = step
                && ["/needed/", "/outcome/", "/child/", "/note/"].iter().any(|part| text(key).contains(part))
            {
                self.collectable.insert(key.clone());
            }
        }
        let unchanged = |item: &KeyEntry| Compare {
            keys: KeyRange::One(item.key.clone()),
            is: Comparison::Equal,
            expected: ComparedValue::Modified(item.mod_revision),
        };
        let compares = item.map(unchanged).into_iter().collect();
        self.apply(StoreCommand::Transaction { compares, success, failure: Vec::new() });
    }

    fn count(&mut self, event: &str, times: usize) {
        *self.seen.entry(event.into()).or_default() += times as u64;
    }

    fn item(&self, name: &str) -> Option<KeyEntry> {
        ITEMS.iter().find_map(|prefix| self.store.get(&key(&format!("{prefix}{name}"))))
    }

    // Producers

    fn enqueue(&mut self) {
        let has_rules = !self.one_in(3);
        let (job, needs) = self.any_job(has_rules);
        let parent = self.one_in(4).then(|| self.any_name());
        let (name, due) = (self.new_name(), self.any_due());
        let value = header(self.any_priority(), due, 0, "") + &job;
        let mut steps = vec![put(&format!("{}{name}", ITEMS[usize::from(has_rules)]), value)];
        if !self.one_in(20) {
            steps.push(put(&format!("ticket/{name}"), ticket(self.clock.max(due))));
        }
        for need in needs {
            let part = if self.item(&need).is_some() { "needed" } else { "outcome" };
            steps.push(put(&format!("{part}/{need}"), if part == "needed" { "" } else { "7" }));
        }
        if let Some(parent) = parent {
            steps.push(put(&format!("child/{parent}.{name}.1"), name.clone()));
            steps.push(put(&format!("needed/{name}"), ""));
        }
        self.commit(None, steps);
    }

    fn add_items(&mut self) {
        let (have_rules, due) = (self.one_in(2), self.any_due());
        let mut items = Vec::new();
        for _ in 0..=self.below(6) {
            let (job, _) = self.any_job(have_rules);
            items.push((self.new_name().into(), job.into()));
        }
        if !self.one_in(10) {
            items.sort();
        }
        let header = header(self.any_priority(), due, 0, "").into();
        let batch = NewItems { header, ticket: ticket(self.clock.max(due)).into(), have_rules, items };
        let outcome = self.apply(StoreCommand::AddItems { queue: key(""), batch: batch.into() });
        self.count("batch added", usize::from(matches!(outcome, CommandOutcome::Transaction { .. })));
    }

    /// Retries or discards a failed job, or cancels a job that waits or runs.
    fn steer(&mut self) {
        let name = self.any_name();
        if let Some(failure) = self.store.get(&key(&format!("failed/{name}"))) {
            let mut steps = vec![delete(failure.key.clone())];
            if !self.one_in(3) {
                let job = job_of(&failure);
                let prefix = ITEMS[usize::from(job.contains(r#""rules""#) || job.contains(r#""line""#))];
                steps.push(put(&format!("{prefix}{name}"), header("0", 0, 0, "") + job));
                steps.push(put(&format!("ticket/{name}"), ticket(self.clock)));
            }
            self.commit(Some(&failure), steps);
        } else if let Some(item) = self.item(&name) {
            let steps = if field(&item, "consumer") == r#""""# {
                [removal(&item), vec![put(&format!("outcome/{name}"), "!canceled")]].concat()
            } else {
                rewriting(&item, with_rules(text(&item.value), r#""canceled": true"#))
            };
            self.commit(Some(&item), steps);
        }
    }

    fn write_beside_jobs(&mut self) {
        let (name, other, third) = (self.any_name(), self.any_name(), self.any_name());
        let step = match self.below(12) {
            0 => put(&format!("needed/{name}"), ""),
            1 | 2 => {
                let moved = format!("!moved {other}");
                put(&format!("outcome/{name}"), bytes(self.pick(&["7", "!canceled", "!dropped x", &moved])))
            }
            3 | 4 => {
                let values =
                    [other.clone(), format!("{other} {third}"), format!("{other} !repeat"), String::new()];
                put(&format!("child/{name}.{}", self.below(3)), values[self.below(4) as usize].clone())
            }
            // The key with which a client keeps the arguments of a job that it has not yet added.
            5 => StoreOperation::Put(Put {
                lease: PutLease::For(Duration::from_secs(20)),
                ..Put::new(key(&format!("child/.{name}")), format!("{other} {third}").into())
            }),
            6 => {
                let keys = KeyRange::prefix(key(&format!("child/{name}.")));
                self.apply(StoreCommand::Delete { keys, previous: false });
                return;
            }
            7 => {
                let path = format!("live+/profile/{}", self.any_consumer());
                let value =
                    if self.one_in(2) { self.any_profile().to_bytes() } else { self.any_bytes().into() };
                self.apply(StoreCommand::Put(Put::new(key(&path), value)));
                return;
            }
            _ => {
                let path = format!("note/{name}.{}", self.pick(&NOTES));
                put(&path, if self.one_in(2) { other.into_bytes() } else { self.any_bytes() })
            }
        };
        self.commit(None, vec![step]);
    }

    fn pause_or_resume(&mut self) {
        let key = key(&format!("paused/{}", self.pick(&TASKS).1));
        if self.one_in(5) {
            self.apply(StoreCommand::Put(Put::new(key, Bytes::new())));
        } else {
            self.apply(StoreCommand::Delete { keys: KeyRange::One(key), previous: false });
        }
    }

    // Consumers

    fn change_consumers(&mut self) {
        let count = self.consumers.len() as u64;
        if count > self.below(4) {
            let at = self.below(count);
            let lease = self.consumers.remove(at as usize);
            self.apply(StoreCommand::Revoke { lease });
            return;
        }
        let lease = self.commands + 1;
        self.apply(StoreCommand::Grant { lease, ttl: Duration::from_secs(10), home: 0 });
        self.consumers.push(lease);
        let leased = |path: String, value| {
            StoreOperation::Put(Put { lease: PutLease::With(lease), ..Put::new(key(&path), value) })
        };
        let mut steps = vec![leased(format!("live/consumer/c{lease}"), Bytes::new())];
        match self.below(10) {
            0 => {}
            1 => steps.push(leased(format!("live+/worker/c{lease}"), self.any_bytes().into())),
            _ => steps.push(leased(format!("live+/worker/c{lease}"), self.any_profile().to_bytes())),
        }
        self.commit(None, steps);
    }

    fn exchange(&mut self) {
        let done: Vec<_> = (0..self.below(4)).filter_map(|_| self.any_taken()).collect();
        let finishes = done.iter().map(|item| self.finish_of(item)).collect();
        let consumer = self.any_consumer();
        // The clocks of consumers differ, so the time of a request may be before that of the previous one.
        let now = (self.clock - 500) * 1000 + self.below(1_000_000);
        let request = TakeRequest {
            consumer: bytes(&consumer),
            count: self.pick(&[0, 1, 1, 2, 3, 8]),
            now,
            until: now + 5_000_000,
            tries: self.pick(&[1, 2, 2, 3, 5]),
            isolates: !self.one_in(4),
            ignores_rates: self.one_in(10),
            ..TakeRequest::default()
        };
        let profile = (consumer.is_empty() || self.one_in(20)).then(|| self.any_profile());
        let request = TakeRequest { profile, ..request }.into();

        self.collectable.retain(|key| self.store.get(key).is_some());
        let outcome = self.apply(StoreCommand::ExchangeItems { queue: key(""), finishes, request });
        // The store refuses two finishes of one item, which a consumer may have taken again after a loss.
        let CommandOutcome::Work(batch) = outcome else { return };
        self.count("garbage", self.collectable.iter().filter(|key| self.store.get(key).is_none()).count());
        self.count_batch(&batch, &done, &consumer);
        for item in &batch.exhausted {
            self.give_back(item, header("0", 0, tries_of(item), "no tries left"), true);
        }
        self.taken.extend(batch.taken);
    }

    fn finish_of(&mut self, item: &KeyEntry) -> Finish {
        let name = name_of(item);
        let kept = ["result", "record"].into_iter().take(self.pick(&[0, 1, 2, 2, 2])).map(|part| KeptValue {
            key: key(&format!("{part}/{name}")),
            value: format!(r#""{part} of {name}""#).into(),
            ttl: Duration::from_secs(60),
        });
        Finish { name: bytes(name), revision: item.mod_revision, kept: kept.collect() }
    }

    fn count_batch(&mut self, batch: &WorkBatch, done: &[KeyEntry], consumer: &str) {
        for (item, is_removed) in done.iter().zip(&batch.finished) {
            self.count(if *is_removed { "finished" } else { "finished too late" }, 1);
            let outcome = self.store.get(&key(&format!("outcome/{}", name_of(item))));
            self.count(
                "outcome kept",
                usize::from(outcome.is_some_and(|it| it.value.starts_with(b"\"result"))),
            );
        }
        for item in &batch.taken {
            let has_started = field(item, "due").starts_with('-');
            let is_job = text(&item.key).contains(ITEMS[1]) && job_of(item).starts_with('{');
            self.count("taken", 1);
            self.count("taken without a lease", usize::from(consumer.is_empty()));
            self.count("taken as a chore", usize::from(is_job && !has_started && !consumer.is_empty()));
            let has_line = is_job && job_of(item).contains(r#""line""#);
            self.count("taken in a line", usize::from(has_line && has_started));
            self.count("taken after a loss", usize::from(self.taken.iter().any(|it| it.key == item.key)));
        }
        self.count("exhausted", batch.exhausted.len());
        self.count("expired consumer", usize::from(batch.is_expired));
        for (_, obstacle) in &batch.obstacles {
            self.count(&format!("{obstacle:?}"), 1);
        }
    }

    /// Ends a try in one of the ways that need no [`Finish`].
    fn end_try(&mut self) {
        let Some(item) = self.any_taken() else { return };
        let (name, priority, tries) = (name_of(&item), field(&item, "priority"), tries_of(&item));
        let untried = header(priority, 0, tries - 1, "");
        let job = job_of(&item);
        if job.contains("unchecked") && !self.one_in(4) {
            return self
                .commit(Some(&item), rewriting(&item, untried + &job.replace("unchecked", "checked")));
        }
        match self.below(10) {
            0 | 1 => {
                let due = self.any_due();
                self.give_back(&item, header(priority, due, tries, ""), false);
            }
            2 | 3 => self.give_back(&item, header(priority, 0, tries, "ValueError"), true),
            4 => self.give_back(&item, untried, false),
            5 => {
                let due = self.clock + self.below(3000);
                let refusal = [ticket(self.clock - 1000), ticket(due), b"other arguments".into()].concat();
                self.commit(Some(&item), vec![put(&format!("ticket/{name}"), refusal)]);
                self.give_back(&item, header(priority, due, tries - 1, ""), false);
            }
            6 => {
                let failure = put(&format!("failed/{name}"), header(priority, 0, tries, "Fail") + job);
                let note = put(&format!("note/{name}.final"), "");
                self.commit(Some(&item), [removal(&item), vec![failure, note]].concat());
            }
            7 => {
                let outcome = put(&format!("outcome/{name}"), self.pick(&["!canceled", "!dropped x"]));
                self.commit(Some(&item), [removal(&item), vec![outcome]].concat());
            }
            _ => {
                let other = self.any_name();
                let rules = format!(r#""needs": ["{other}"], "returned": "unchecked", "has_handler": false"#);
                let mut steps = rewriting(&item, header(priority, 0, tries, "") + &with_rules(job, &rules));
                steps
                    .extend([put(&format!("needed/{other}"), ""), put(&format!("note/{name}.returned"), "")]);
                self.commit(Some(&item), steps);
            }
        }
    }

    fn give_back(&mut self, item: &KeyEntry, header: String, has_failed: bool) {
        let (name, revision, header) = (bytes(name_of(item)), item.mod_revision, header.into());
        let outcome =
            self.apply(StoreCommand::ReturnItem { queue: key(""), name, revision, header, has_failed });
        self.count(
            "returned",
            usize::from(matches!(outcome, CommandOutcome::Transaction { succeeded: true, .. })),
        );
    }

    fn ask_for_held_items(&mut self) {
        let consumer = self.any_consumer();
        let outcome = self.apply(StoreCommand::HeldItems { queue: key(""), consumer: consumer.into() });
        if let CommandOutcome::Done(OperationOutcome::Range { entries, .. }) = outcome {
            self.count("held", entries.len());
        }
    }
}

#[test]
fn a_log_of_format_11_has_the_answers_and_the_digests_that_it_had_in_its_release() {
    let logs = SEEDS.map(Log::run);
    for (event, least) in COVERAGE {
        let count: u64 = logs.iter().filter_map(|log| log.seen.get(event)).sum();
        assert!(count >= least, "the logs have only {count} times: {event}");
    }
    let recorded: BTreeMap<String, Vec<String>> =
        serde_json::from_str(include_str!("../data/store-v11-replay.json")).expect("JSON");
    for (seed, log) in SEEDS.iter().zip(&logs) {
        let recorded = &recorded[&format!("seed {seed}")];
        let same = log.checkpoints.iter().zip(recorded).take_while(|(new, old)| new == old).count() as u64;
        assert_eq!(&log.checkpoints, recorded, "seed {seed} differs after command {}", same * CHECKPOINT);
    }
}
