//! The guarantees that the rest of the pool relies on, on every system.

use std::sync::atomic::{AtomicU8, AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use coterie_core::base::time::Instant;

use super::*;

pub(super) const LONG: Duration = Duration::from_secs(60);
pub(super) const SHORT: Duration = Duration::from_millis(5);

/// The word that a thread sleeps on, and the flags that say which threads are asleep.
#[derive(Default)]
pub(super) struct SleeperWords {
    word: AtomicU32,
    asleep: AtomicU32,
}

impl SleeperWords {
    pub(super) fn sleep(
        &self,
        sleepers: &Sleepers,
        who: Sleeper,
        expected: u32,
        deadline: Instant,
    ) -> WaitResult {
        sleepers.wait(who, self.borrowed(), expected, deadline)
    }

    fn wake(&self, sleepers: &Sleepers, who: Sleeper) -> bool {
        self.word.fetch_add(1, Ordering::SeqCst);
        sleepers.wake(who, self.borrowed())
    }

    fn borrowed(&self) -> SleepWords<'_> {
        SleepWords { word: &self.word, asleep: &self.asleep }
    }

    fn value(&self) -> u32 {
        self.word.load(Ordering::SeqCst)
    }
}

pub(super) fn bytes(memory: &Mapping) -> &[AtomicU8] {
    // SAFETY: these are the bytes of the mapping, which the tests access in no other way.
    unsafe { std::slice::from_raw_parts(memory.at(0).cast().as_ptr(), memory.length()) }
}

pub(super) fn read(memory: &Mapping, offset: usize) -> u8 {
    memory.commit(offset..offset + 1).expect("memory");
    bytes(memory)[offset].load(Ordering::SeqCst)
}

pub(super) fn fill(memory: &Mapping, range: std::ops::Range<usize>, value: u8) {
    memory.commit(range.clone()).expect("memory");
    bytes(memory)[range].iter().for_each(|byte| byte.store(value, Ordering::Relaxed));
}

#[test]
fn memory_is_shared_by_its_descriptor_and_has_its_length() {
    let length = HUGE_PAGE + 100;
    let buffers = HUGE_PAGE;
    let ours = Mapping::shared(length, buffers).expect("memory");
    let file = || duplicate(ours.file().expect("a descriptor")).expect("another one");
    fill(&ours, 16..19, 5);
    assert_eq!(read_word(&file(), 16).ok(), Some(u64::from_ne_bytes([5, 5, 5, 0, 0, 0, 0, 0])));
    assert_eq!(read_word(&file(), 24).ok(), Some(0), "what nobody wrote is zero");
    let theirs = Mapping::open(file(), length, length).expect("the same memory");
    assert_ne!(theirs.at(0), ours.at(0));
    fill(&theirs, length - 1..length, 7);
    assert_eq!((read(&theirs, 16), read(&ours, length - 1)), (5, 7));
    let part = theirs.part(buffers..length).expect("a part of it");
    assert_eq!(read(&part, 99), 7);
    drop(ours);
    assert_eq!(read(&theirs, length - 1), 7);
}

#[test]
fn memory_that_was_given_back_can_be_used_again() {
    let memory = Mapping::shared(2 * HUGE_PAGE, 0).expect("memory");
    for round in 1..4 {
        fill(&memory, 0..memory.length(), round);
        assert_eq!(read(&memory, HUGE_PAGE), round);
        release(memory.at(0), memory.length());
    }
}

#[test]
fn a_sleep_ends_if_the_word_has_changed_or_the_deadline_has_passed() {
    let sleepers = Sleepers::new(1).expect("sleepers");
    let words = SleeperWords::default();
    for who in [Sleeper::Helper, Sleeper::Dispatcher, Sleeper::Worker(0)] {
        assert!(!words.wake(&sleepers, who), "nobody sleeps");
        assert_eq!(words.sleep(&sleepers, who, words.value() - 1, Instant::NEVER), WaitResult::Woken);
        let before = now();
        let waited = words.sleep(&sleepers, who, words.value(), before + SHORT);
        assert_eq!(waited, WaitResult::TimedOut);
        assert!(now() >= before + SHORT);
        assert!(!words.wake(&sleepers, who), "the sleeper has left");
    }
}

#[test]
fn each_sleeper_is_woken_alone() {
    let sleepers = Sleepers::new(0).expect("sleepers");
    let words = SleeperWords::default();
    thread::scope(|scope| {
        let sleep = |who| {
            let sleepers = &sleepers;
            let words = &words;
            scope.spawn(move || words.sleep(sleepers, who, 0, now() + LONG))
        };
        let helper = sleep(Sleeper::Helper);
        let dispatcher = sleep(Sleeper::Dispatcher);
        let wake_asleep = |who| {
            while !sleepers.wake(who, words.borrowed()) {
                thread::yield_now();
            }
        };
        wake_asleep(Sleeper::Dispatcher);
        assert_eq!(dispatcher.join().ok(), Some(WaitResult::Woken));
        assert!(!helper.is_finished());
        wake_asleep(Sleeper::Helper);
        assert_eq!(helper.join().ok(), Some(WaitResult::Woken));
    });
}

/// No wake-up is lost when two threads wake each other in turn. Each has its own descriptors, as a process would.
#[test]
fn no_wake_up_is_lost() {
    const ROUNDS: u32 = 5000;
    let pool = Sleepers::new(2).expect("sleepers");
    let worker = Sleepers::open(&pool.files(1), 1).expect("the worker's ends");
    let tasks = SleeperWords::default();
    let results = SleeperWords::default();
    let deadline = now() + LONG;
    let until = |sleepers: &Sleepers, who, words: &SleeperWords, value: u32| {
        while words.value() < value && now() < deadline {
            words.sleep(sleepers, who, value - 1, deadline);
        }
    };
    thread::scope(|scope| {
        scope.spawn(|| {
            for round in 1..=ROUNDS {
                until(&worker, Sleeper::Worker(1), &tasks, round);
                results.wake(&worker, Sleeper::Dispatcher);
            }
        });
        for round in 1..=ROUNDS {
            tasks.wake(&pool, Sleeper::Worker(1));
            until(&pool, Sleeper::Dispatcher, &results, round);
        }
    });
    assert!(now() < deadline, "somebody slept forever");
    assert_eq!((tasks.value(), results.value()), (ROUNDS, ROUNDS));
}

#[test]
fn surplus_wake_ups_do_not_block_and_are_drained_at_once() {
    let sleepers = Sleepers::new(1).expect("sleepers");
    let words = SleeperWords::default();
    let who = Sleeper::Worker(0);
    words.asleep.store(1, Ordering::SeqCst); // as if a sleeper was killed in its sleep
    for _ in 0..200_000 {
        sleepers.wake(who, words.borrowed());
    }
    words.asleep.store(0, Ordering::SeqCst);
    words.sleep(&sleepers, who, 0, now() + SHORT); // the next sleeper may get a spurious wake-up
    assert_eq!(words.sleep(&sleepers, who, 0, now() + SHORT), WaitResult::TimedOut);
}

#[test]
fn threads_of_one_process_wake_each_other() {
    let word = AtomicU32::new(0);
    assert_eq!(wait_here(&word, 1, Instant::NEVER), WaitResult::Woken, "it had changed");
    let end = now() + SHORT;
    while wait_here(&word, 0, end) != WaitResult::TimedOut {} // a wake-up may be meant for other waiters
    assert!(now() >= end);
    thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                while word.load(Ordering::SeqCst) == 0 {
                    wait_here(&word, 0, Instant::NEVER);
                }
            });
        }
        thread::sleep(SHORT);
        word.store(1, Ordering::SeqCst);
        wake_here(&word);
    });
}
