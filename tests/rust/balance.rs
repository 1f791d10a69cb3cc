//! The guarantees of `coterie_core::balance`.

use std::assert_matches;
use std::collections::BTreeMap;
use std::time::Duration;

use coterie_core::balance::{
    BackendIndex, BackendRefusal, BackendRequest, Balancer, BalancerEvent, HealthSettings, Healthy,
    LayerView, LeastConnections, NoBackend, PeakEwma, Policy, RandomChoice, RequestOutcome, RoundRobin,
    TwoChoices, WeightedRandom, WeightedRoundRobin,
};
use coterie_core::base::random::Random;
use coterie_core::base::time::Instant;
use proptest::prelude::*;
use proptest::test_runner::FileFailurePersistence;

const SECOND: Duration = Duration::from_secs(1);
const FAST: RequestOutcome = RequestOutcome::Answered(Duration::from_millis(1));
const BAD: RequestOutcome = RequestOutcome::Failed(Duration::from_micros(10));

fn at(seconds: f64) -> Instant {
    Instant::from_seconds(seconds)
}

fn request(seconds: f64) -> BackendRequest<'static> {
    BackendRequest { now: at(seconds), key: None, exclude: &[] }
}

fn balancer(policy: impl Policy + 'static, weights: &[f64]) -> Balancer {
    let mut balancer = Balancer::new(Box::new(policy));
    for &weight in weights {
        balancer.add(Instant::ZERO, weight, true);
    }
    balancer
}

fn every_policy() -> Vec<(&'static str, Box<dyn Policy>)> {
    vec![
        ("round robin", Box::new(RoundRobin::default())),
        ("weighted round robin", Box::new(WeightedRoundRobin::default())),
        ("random", Box::new(RandomChoice::new(1))),
        ("weighted random", Box::new(WeightedRandom::new(1))),
        ("least connections", Box::new(LeastConnections::default())),
        ("two choices", Box::new(TwoChoices::new(1))),
        ("peak ewma", Box::new(PeakEwma::new(1, SECOND * 10, SECOND))),
    ]
}

#[test]
fn dropping_an_absent_backend_does_nothing() {
    let mut balancer = balancer(LeastConnections::default(), &[1.0]);
    for slot in [0, 0, 99] {
        balancer.drop_now(slot);
    }
    assert_eq!(balancer.take_gone(), [0]);
}

#[test]
fn an_invalid_weight_is_refused() {
    for weight in [0.0, -1.0, f64::NAN, f64::INFINITY] {
        let new = || balancer(LeastConnections::default(), &[1.0]);
        assert!(std::panic::catch_unwind(|| new().add(at(0.0), weight, true)).is_err());
        assert!(std::panic::catch_unwind(|| new().resume(at(0.0), 0, weight)).is_err());
        assert!(std::panic::catch_unwind(|| new().weigh(0, weight)).is_err());
    }
}

fn settings() -> HealthSettings {
    HealthSettings {
        consecutive_failures: 3,
        success_rate_min: 0.0,
        window: SECOND * 10,
        window_requests_min: 10,
        ejection_time: SECOND * 10,
        ejection_time_max: SECOND * 25,
        ejected_max: 0.5,
        panic_threshold: 0.3,
        slow_start: Duration::ZERO,
    }
}

/// Returns a balancer with round robin and a `Healthy` layer, and the view through that layer.
fn with_health(backends: usize, settings: HealthSettings) -> (Balancer, LayerView) {
    let mut balancer = balancer(RoundRobin::default(), &vec![1.0; backends]);
    let view = balancer.watch(&LayerView::default(), Healthy::new(settings, 1));
    (balancer, view)
}

/// Sends `requests` requests at the time `seconds`, and returns how many each backend got. Requests to the
/// backends in `failing` fail.
fn serve(
    balancer: &mut Balancer,
    view: &LayerView,
    seconds: f64,
    requests: usize,
    failing: &[BackendIndex],
) -> BTreeMap<BackendIndex, usize> {
    let mut shares = BTreeMap::new();
    for _ in 0..requests {
        let slot = balancer.pick(request(seconds), view).unwrap();
        *shares.entry(slot).or_default() += 1;
        balancer.done(at(seconds), slot, if failing.contains(&slot) { BAD } else { FAST }, view);
    }
    shares
}

#[test]
fn weighted_round_robin_matches_the_sequence_of_nginx() {
    let text = include_str!("../data/lb_oracles.json");
    let oracles: serde_json::Value = serde_json::from_str(text).unwrap();
    let sequences = oracles["nginx_wrr"].as_object().unwrap();
    assert_eq!(sequences.len(), 6);
    for (weights, sequence) in sequences {
        let weights: Vec<f64> = weights.split(',').map(|weight| weight.parse().unwrap()).collect();
        let mut balancer = balancer(WeightedRoundRobin::default(), &weights);
        let sequence = sequence.as_str().unwrap();
        let ours: String = (0..sequence.len())
            .map(|_| char::from(b'a' + balancer.pick(request(0.0), &LayerView::default()).unwrap() as u8))
            .collect();
        assert_eq!(ours, sequence, "weights {weights:?}");
    }
}

#[test]
fn an_empty_balancer_refuses_with_no_reasons() {
    for (name, policy) in every_policy() {
        let mut balancer = Balancer::new(policy);
        let refusal = balancer.pick(request(0.0), &LayerView::default());
        assert_eq!(refusal, Err(NoBackend::Refused(Vec::new())), "{name}");
    }
}

#[test]
fn a_removed_backend_drains_before_it_disappears() {
    for (name, policy) in every_policy() {
        let mut balancer = Balancer::new(policy);
        let view = LayerView::default();
        let slot = balancer.add(Instant::ZERO, 1.0, true);
        assert_eq!(balancer.pick(request(0.0), &view), Ok(slot), "{name}");
        balancer.drain(slot);
        balancer.remove_if_drained(slot);
        assert!(!balancer.has_gone(), "{name}: a request is open");
        let refusal = balancer.pick(request(0.0), &view);
        assert_eq!(refusal, Err(NoBackend::Refused(vec![(slot, BackendRefusal::Draining)])), "{name}");
        balancer.done(at(1.0), slot, FAST, &view);
        assert_eq!(balancer.take_gone(), [slot], "{name}");
        assert!(balancer.slots(at(1.0), &view).is_empty(), "{name}");
    }
}

#[test]
fn a_draining_backend_can_be_resumed() {
    let mut balancer = balancer(LeastConnections::default(), &[1.0]);
    let slot = balancer.pick(request(0.0), &LayerView::default()).unwrap();
    balancer.drain(slot);
    assert!(balancer.resume(at(1.0), slot, 2.0));
    assert!(!balancer.resume(at(1.0), slot, 2.0), "it drains no longer");
    assert_eq!(balancer.pick(request(1.0), &LayerView::default()), Ok(slot));
}

#[test]
fn a_backend_that_fails_at_once_gets_no_more_than_its_share() {
    // Four backends; requests to 0 fail at once, the others take 40 ms each. One request every 5 ms.
    for (name, policy) in every_policy() {
        if matches!(name, "round robin" | "weighted round robin" | "random" | "weighted random") {
            continue; // these policies ignore speed
        }
        let mut balancer = Balancer::new(policy);
        for _ in 0..4 {
            balancer.add(Instant::ZERO, 1.0, true);
        }
        let view = LayerView::default();
        let mut open: Vec<(u64, BackendIndex)> = Vec::new();
        let mut failed = 0;
        for turn in 0..2_000_u64 {
            let now = Instant::from_nanos(turn * 5_000_000);
            for (_, slot) in open.extract_if(.., |(until, _)| *until <= turn) {
                balancer.done(now, slot, RequestOutcome::Answered(Duration::from_millis(40)), &view);
            }
            let slot = balancer.pick(BackendRequest { now, key: None, exclude: &[] }, &view).unwrap();
            if slot == 0 {
                failed += 1;
                balancer.done(now, slot, RequestOutcome::Failed(Duration::ZERO), &view);
            } else {
                open.push((turn + 8, slot));
            }
        }
        assert!(failed <= 500, "{name}: {failed} of 2,000 requests went to the backend that fails");
        assert!(failed > 0, "{name}: and it is tried again now and then");
    }
}

#[test]
fn least_connections_rotates_among_equally_loaded_backends() {
    let mut balancer = balancer(LeastConnections::default(), &[1.0; 5]);
    let view = LayerView::default();
    let mut shares = [0; 5];
    for _ in 0..100 {
        let slot = balancer.pick(request(0.0), &view).unwrap();
        shares[slot as usize] += 1;
        balancer.done(at(0.0), slot, FAST, &view);
    }
    assert_eq!(shares, [20; 5]);
}

#[test]
fn peak_ewma_avoids_a_slow_backend_until_it_recovers() {
    let mut balancer = balancer(PeakEwma::new(3, SECOND * 10, SECOND), &[1.0, 1.0]);
    let view = LayerView::default();
    let latency = |slot: BackendIndex, slow: bool| if slot == 0 && slow { SECOND } else { SECOND / 100 };
    let share = |balancer: &mut Balancer, start: f64, slow: bool| {
        let mut first = 0;
        for turn in 0..200 {
            let now = start + f64::from(turn) * 0.1;
            let slot = balancer.pick(request(now), &view).unwrap();
            first += usize::from(slot == 0);
            balancer.done(at(now), slot, RequestOutcome::Answered(latency(slot, slow)), &view);
        }
        first
    };
    assert!(share(&mut balancer, 0.0, true) < 10);
    assert!(share(&mut balancer, 120.0, false) > 60, "two minutes later it has recovered");
}

#[test]
fn a_backend_is_ejected_after_consecutive_failures_and_readmitted_later() {
    let (mut balancer, view) = with_health(4, settings());
    serve(&mut balancer, &view, 0.0, 12, &[2]);
    let shares = serve(&mut balancer, &view, 1.0, 30, &[]);
    assert_eq!(shares, BTreeMap::from([(0, 10), (1, 10), (3, 10)]));
    assert_matches!(&balancer.take_events()[..], [BalancerEvent::Ejected { slot: 2, .. }]);
    let state = &balancer.slots(at(1.0), &view)[2];
    assert_eq!(state.refusal.as_ref().unwrap().to_string(), "ejected for another 9.0 s: 3 failures in a row");
    assert_eq!(serve(&mut balancer, &view, 10.0, 40, &[])[&2], 10);
    assert_eq!(balancer.take_events(), [BalancerEvent::Returned { slot: 2 }]);
}

#[test]
fn the_default_view_ignores_health_and_shares_the_counters() {
    let (mut balancer, view) = with_health(2, settings());
    serve(&mut balancer, &view, 0.0, 6, &[1]);
    assert_eq!(serve(&mut balancer, &LayerView::default(), 1.0, 10, &[])[&1], 5);
    assert_eq!(balancer.slots(at(1.0), &view).iter().map(|state| state.picks).sum::<u64>(), 16);
}

#[test]
fn a_repeated_ejection_lasts_longer_up_to_its_bound() {
    let (mut balancer, view) = with_health(2, settings());
    let mut lengths = Vec::new();
    let mut now = 0.0;
    for _ in 0..4 {
        serve(&mut balancer, &view, now, 6, &[1]);
        for event in balancer.take_events() {
            if let BalancerEvent::Ejected { length, .. } = event {
                lengths.push(length.as_secs());
                now += length.as_secs_f64();
            }
        }
    }
    assert_eq!(lengths, [10, 20, 25, 25]);
}

#[test]
fn the_ejection_limit_always_allows_one_ejection_and_reports_when_it_is_reached() {
    let (mut balancer, view) = with_health(4, HealthSettings { ejected_max: 0.1, ..settings() });
    serve(&mut balancer, &view, 0.0, 40, &[0, 1]);
    let events = balancer.take_events();
    assert_matches!(events[0], BalancerEvent::Ejected { slot: 0, .. }, "one may always go: {events:?}");
    assert_matches!(events[1], BalancerEvent::NotEjected { slot: 1, ejected: 1, limit: 1, .. });
    assert!(balancer.healthy(&view).next().unwrap().not_ejected > 0);
}

#[test]
fn panic_mode_ignores_health_and_is_reported() {
    let (mut balancer, view) =
        with_health(3, HealthSettings { ejected_max: 1.0, panic_threshold: 0.5, ..settings() });
    serve(&mut balancer, &view, 0.0, 12, &[0, 1]);
    let shares = serve(&mut balancer, &view, 1.0, 30, &[]);
    assert_eq!(shares, BTreeMap::from([(0, 10), (1, 10), (2, 10)]));
    assert!(balancer.healthy(&view).next().unwrap().panicking);
    let events = balancer.take_events();
    assert!(events.contains(&BalancerEvent::Panicking { healthy: 1, backends: 3 }), "{events:?}");
    serve(&mut balancer, &view, 11.0, 1, &[]);
    let events = balancer.take_events();
    assert!(events.contains(&BalancerEvent::Calmed { healthy: 3, backends: 3 }), "{events:?}");
}

#[test]
fn without_panic_mode_a_fully_ejected_pool_refuses_with_reasons() {
    let (mut balancer, view) = with_health(1, HealthSettings { panic_threshold: 0.0, ..settings() });
    serve(&mut balancer, &view, 0.0, 3, &[0]);
    let Err(NoBackend::Refused(reasons)) = balancer.pick(request(1.0), &view) else {
        panic!("it was picked")
    };
    assert_eq!(reasons.len(), 1);
    assert_eq!(reasons[0].1.to_string(), "ejected for another 9.0 s: 3 failures in a row");
}

#[test]
fn a_low_success_rate_ejects_a_backend_without_consecutive_failures() {
    let rate = HealthSettings { success_rate_min: 0.7, consecutive_failures: 0, ..settings() };
    let (mut balancer, view) = with_health(2, rate);
    for turn in 0..40 {
        let slot = balancer.pick(request(0.1), &view).unwrap();
        let outcome = if slot == 1 && turn % 4 == 1 { BAD } else { FAST };
        balancer.done(at(0.1), slot, outcome, &view);
    }
    let events = balancer.take_events();
    assert_matches!(&events[..], [BalancerEvent::Ejected { slot: 1, .. }], "{events:?}");
}

#[test]
fn the_success_rate_ignores_requests_older_than_its_window() {
    let rate = HealthSettings { success_rate_min: 0.9, consecutive_failures: 0, ..settings() };
    let (mut balancer, view) = with_health(2, rate);
    serve(&mut balancer, &view, 0.0, 16, &[1]); // eight failures of eight: below the minimum sample
    serve(&mut balancer, &view, 20.0, 40, &[]);
    assert_eq!(serve(&mut balancer, &view, 20.0, 2, &[1])[&1], 1);
    assert_eq!(balancer.take_events(), [], "one failure of twenty-one in the window is no reason");
}

#[test]
fn a_returning_backend_starts_slowly() {
    let (mut balancer, view) = with_health(2, HealthSettings { slow_start: SECOND * 100, ..settings() });
    serve(&mut balancer, &view, 0.0, 6, &[1]);
    let early = serve(&mut balancer, &view, 10.0, 2_000, &[])[&1];
    let half = serve(&mut balancer, &view, 60.0, 2_000, &[])[&1];
    let full = serve(&mut balancer, &view, 110.0, 2_000, &[])[&1];
    // A backend that accepts a share p of its turns gets p/2 of the requests, because round robin alternates
    // between two backends.
    assert!((60..150).contains(&early), "a tenth of a half: {early}");
    assert!((420..580).contains(&half), "half of a half: {half}");
    assert_eq!(full, 1_000);
}

#[test]
fn only_approved_backends_are_trusted() {
    let mut balancer = balancer(RoundRobin::default(), &[1.0; 3]);
    let view = balancer.trust(&LayerView::default());
    balancer.judge(&view, 0, None);
    balancer.judge(&view, 1, Some("label 'tls' is False".to_owned()));
    assert_eq!(serve(&mut balancer, &view, 0.0, 9, &[]), BTreeMap::from([(0, 9)]));
    let reasons: Vec<String> = balancer
        .slots(at(0.0), &view)
        .iter()
        .filter_map(|state| Some(state.refusal.as_ref()?.to_string()))
        .collect();
    assert_eq!(reasons, ["label 'tls' is False", "it has no labels"]);
}

#[test]
fn panic_mode_never_admits_untrusted_backends_in_any_order_of_layers() {
    for health_first in [true, false] {
        let mut balancer = balancer(RoundRobin::default(), &[1.0; 3]);
        let harsh = HealthSettings { ejected_max: 1.0, panic_threshold: 1.0, ..settings() };
        let healthy = Healthy::new(harsh, 1);
        let view = if health_first {
            let inner = balancer.watch(&LayerView::default(), healthy);
            balancer.trust(&inner)
        } else {
            let inner = balancer.trust(&LayerView::default());
            balancer.watch(&inner, healthy)
        };
        balancer.judge(&view, 2, None);
        serve(&mut balancer, &view, 0.0, 10, &[2]);
        assert_eq!(serve(&mut balancer, &view, 1.0, 10, &[2]), BTreeMap::from([(2, 10)]));
        assert!(balancer.healthy(&view).next().unwrap().panicking);
    }
}

#[test]
fn a_lease_that_is_never_closed_expires_once() {
    let mut balancer = balancer(LeastConnections::default(), &[1.0]);
    let view = LayerView::default();
    let slot = balancer.pick(request(0.0), &view).unwrap();
    let lease = balancer.lease(at(0.0), slot, at(60.0));
    balancer.expire(at(59.9), &view);
    assert_eq!(balancer.slots(at(59.9), &view)[0].in_flight, 1);
    balancer.expire(at(60.0), &view);
    assert_eq!(balancer.slots(at(60.0), &view)[0].in_flight, 0);
    assert!(!balancer.close(at(61.0), lease, RequestOutcome::Answered, &view), "it has ended before");
    assert_eq!(balancer.slots(at(61.0), &view)[0].in_flight, 0);
}

#[test]
fn peak_ewma_learns_from_abandoned_requests() {
    // The second backend never answers; callers give up after 50 ms.
    let mut balancer = balancer(PeakEwma::new(3, SECOND * 10, SECOND), &[1.0, 1.0]);
    let view = LayerView::default();
    let mut abandoned = 0;
    for turn in 0..300 {
        let now = f64::from(turn) * 0.1;
        let slot = balancer.pick(request(now), &view).unwrap();
        let (length, outcome): (f64, fn(Duration) -> RequestOutcome) =
            if slot == 1 { (0.05, RequestOutcome::Abandoned) } else { (0.005, RequestOutcome::Answered) };
        abandoned += usize::from(slot == 1);
        balancer.done(at(now + length), slot, outcome(Duration::from_secs_f64(length)), &view);
    }
    assert!((1..30).contains(&abandoned), "{abandoned} of 300 went to the backend that never answers");
}

#[test]
fn a_retry_goes_to_another_backend() {
    for (name, policy) in every_policy() {
        let mut balancer = Balancer::new(policy);
        for _ in 0..3 {
            balancer.add(Instant::ZERO, 1.0, true);
        }
        let view = LayerView::default();
        let mut tried: Vec<BackendIndex> = Vec::new();
        for _ in 0..3 {
            let attempt = BackendRequest { now: at(0.0), key: None, exclude: &tried };
            let slot = balancer.pick(attempt, &view).unwrap();
            assert!(!tried.contains(&slot), "{name}: {slot} after {tried:?}");
            tried.push(slot);
        }
        let attempt = BackendRequest { now: at(0.0), key: None, exclude: &tried };
        let Err(NoBackend::Refused(reasons)) = balancer.pick(attempt, &view) else { panic!("{name}") };
        assert_eq!(reasons, [0, 1, 2].map(|slot| (slot, BackendRefusal::Excluded)), "{name}");
    }
}

#[test]
fn a_resumed_backend_must_be_approved_again() {
    let mut balancer = balancer(RoundRobin::default(), &[1.0, 1.0]);
    let view = balancer.trust(&LayerView::default());
    balancer.judge(&view, 0, None);
    assert_eq!(balancer.pick(request(0.0), &view), Ok(0));
    balancer.drain(0);
    assert!(balancer.resume(at(1.0), 0, 1.0));
    assert!(balancer.pick(request(1.0), &view).is_err(), "nobody has vouched for it since");
}

#[test]
fn a_backend_spared_by_the_ejection_limit_is_reported_once_until_it_recovers() {
    let (mut balancer, view) =
        with_health(2, HealthSettings { ejected_max: 0.1, panic_threshold: 0.0, ..settings() });
    for _ in 0..100 {
        balancer.done(at(0.0), 0, BAD, &view);
        balancer.done(at(0.0), 1, BAD, &view);
    }
    assert_eq!(balancer.healthy(&view).next().unwrap().not_ejected, 1);
    assert_eq!(balancer.take_events().len(), 2);
    balancer.done(at(0.0), 1, FAST, &view);
    for _ in 0..3 {
        balancer.done(at(0.0), 1, BAD, &view);
    }
    assert_eq!(balancer.healthy(&view).next().unwrap().not_ejected, 2, "it had recovered in between");
}

#[test]
fn a_lease_measures_the_latency_of_its_request() {
    let mut balancer = balancer(PeakEwma::new(1, SECOND * 10, SECOND), &[1.0]);
    let view = LayerView::default();
    let slot = balancer.pick(request(1.0), &view).unwrap();
    let lease = balancer.lease(at(1.0), slot, Instant::NEVER);
    assert!(balancer.close(at(1.25), lease, RequestOutcome::Answered, &view));
    assert_eq!(balancer.slots(at(1.25), &view)[0].latency, Some(Duration::from_millis(250)));
}

#[test]
fn dropping_a_backend_at_once_ends_its_leases() {
    let mut balancer = balancer(LeastConnections::default(), &[1.0]);
    let view = LayerView::default();
    let slot = balancer.pick(request(0.0), &view).unwrap();
    let lease = balancer.lease(at(0.0), slot, Instant::NEVER);
    balancer.drop_now(slot);
    let other = balancer.add(at(0.0), 1.0, true);
    assert_ne!(other, slot, "nobody has been told yet that the slot is free");
    balancer.drop_now(other);
    assert_eq!(balancer.take_gone(), [slot, other]);
    let reused = balancer.add(at(0.0), 1.0, true);
    assert_eq!(reused, slot);
    assert!(!balancer.close(at(1.0), lease, RequestOutcome::Answered, &view));
    assert_eq!(balancer.slots(at(1.0), &view)[0].in_flight, 0, "the new owner of the slot is not charged");
}

/// If no backend is busy, a slightly greater weight gets a slightly greater share, not all requests.
#[test]
fn idle_backends_take_turns_by_weight() {
    let policies: [Box<dyn Policy>; 2] =
        [Box::new(LeastConnections::default()), Box::new(TwoChoices::new(1))];
    for policy in policies {
        let mut balancer = Balancer::new(policy);
        for weight in [1.01, 1.0, 1.0, 2.0] {
            balancer.add(Instant::ZERO, weight, true);
        }
        let mut picked = BTreeMap::new();
        for _ in 0..5_010 {
            let slot = balancer.pick(request(0.0), &LayerView::default()).expect("a backend");
            balancer.done(at(0.0), slot, FAST, &LayerView::default());
            *picked.entry(slot).or_insert(0) += 1;
        }
        let shares: Vec<i32> = picked.into_values().collect();
        assert!(shares[..3].iter().all(|share| (800..1_300).contains(share)), "{shares:?}");
        assert!((1_600..2_200).contains(&shares[3]), "{shares:?}");
    }
}

#[test]
fn two_choices_draws_every_pair_equally_often() {
    // Loads 3, 2, 1, 0: slot 1 wins against slot 0 only, which is one pair of six.
    let mut balancer = balancer(TwoChoices::new(5), &[1.0; 4]);
    let view = LayerView::default();
    let mut load = [0; 4];
    while load != [3, 2, 1, 0] {
        let slot = balancer.pick(request(0.0), &view).unwrap();
        load[slot as usize] += 1;
        if load[slot as usize] > 3 - slot {
            load[slot as usize] -= 1;
            balancer.done(at(0.0), slot, FAST, &view);
        }
    }
    let shares = serve(&mut balancer, &view, 0.0, 6_000, &[]);
    let of = |slot: BackendIndex| shares.get(&slot).copied().unwrap_or_default();
    assert_eq!(of(0), 0, "it loses to everybody");
    for (slot, expected) in [(1, 1_000), (2, 2_000), (3, 3_000)] {
        assert!(of(slot).abs_diff(expected) < 200, "{shares:?}");
    }
}

#[test]
fn peak_ewma_averages_latencies_below_its_peak() {
    let mut balancer = balancer(PeakEwma::new(1, SECOND * 10, SECOND), &[1.0]);
    let view = LayerView::default();
    for (now, latency) in [(0.0, 100), (1.0, 10)] {
        let slot = balancer.pick(request(now), &view).unwrap();
        balancer.done(at(now), slot, RequestOutcome::Answered(Duration::from_millis(latency)), &view);
    }
    // 100 ms · e^-0.1 + 10 ms · (1 - e^-0.1)
    let latency = balancer.slots(at(1.0), &view)[0].latency.unwrap().as_secs_f64();
    assert!((latency - 0.091_435).abs() < 1e-5, "{latency}");
}

#[test]
fn peak_ewma_weighs_open_requests() {
    let mut balancer = balancer(PeakEwma::new(1, SECOND * 10, SECOND), &[1.0, 3.0]);
    let view = LayerView::default();
    for slot in [0, 1] {
        balancer.done(at(0.0), slot, RequestOutcome::Answered(SECOND / 100), &view);
    }
    let mut open = [0_usize; 2];
    for _ in 0..400 {
        open[balancer.pick(request(0.0), &view).unwrap() as usize] += 1;
    }
    assert!(open[0].abs_diff(100) < 5, "{open:?}");
}

#[test]
fn an_unmeasured_backend_gets_only_one_request_at_first() {
    let mut balancer = balancer(PeakEwma::new(1, SECOND * 10, SECOND), &[1.0, 1.0]);
    let view = LayerView::default();
    balancer.done(at(0.0), 0, RequestOutcome::Answered(SECOND / 100), &view);
    let mut picked = [0; 2];
    for _ in 0..50 {
        picked[balancer.pick(request(0.0), &view).unwrap() as usize] += 1;
    }
    assert_eq!(picked, [49, 1]);
}

#[test]
fn slow_start_begins_when_the_ejection_ends_and_not_at_the_next_pick() {
    let (mut balancer, view) = with_health(2, HealthSettings { slow_start: SECOND * 100, ..settings() });
    serve(&mut balancer, &view, 0.0, 6, &[1]);
    let half = serve(&mut balancer, &view, 60.0, 2_000, &[])[&1];
    assert!((420..580).contains(&half), "half of a half: {half}");
}

#[test]
fn the_success_rate_window_has_the_configured_length() {
    let rate = HealthSettings { success_rate_min: 0.9, consecutive_failures: 0, ..settings() };
    for (later, ejected) in [(8.0, true), (12.0, false)] {
        let (mut balancer, view) = with_health(2, rate.clone());
        serve(&mut balancer, &view, 0.5, 16, &[1]); // eight failures: two fewer than the minimum sample
        serve(&mut balancer, &view, later, 4, &[1]); // two more, which make ten if the window holds all
        assert_eq!(!balancer.take_events().is_empty(), ejected, "{later} s later");
    }
}

/// An operation on a balancer.
#[derive(Clone, Debug)]
enum Step {
    Add(u8),
    Remove(u8),
    Pick,
    Done(u8, bool),
    Weigh(u8, u8),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        2 => (1u8..6).prop_map(Step::Add),
        1 => any::<u8>().prop_map(Step::Remove),
        6 => Just(Step::Pick),
        5 => (any::<u8>(), any::<bool>()).prop_map(|(which, ok)| Step::Done(which, ok)),
        1 => (any::<u8>(), 1u8..6).prop_map(|(which, weight)| Step::Weigh(which, weight)),
    ];
    prop::collection::vec(step, 1..120)
}

proptest! {
    #![proptest_config(ProptestConfig::with_failure_persistence(
        FileFailurePersistence::SourceParallel("rust/proptest-regressions")
    ))]

    #[test]
    #[ignore = "slow"]
    fn every_policy_tracks_its_backends_and_open_requests(steps in steps(), layered in any::<bool>()) {
        for (name, policy) in every_policy() {
            let mut balancer = Balancer::new(policy);
            let view = if layered {
                balancer.watch(&LayerView::default(), Healthy::new(HealthSettings { slow_start: SECOND, ..settings() }, 9))
            } else {
                LayerView::default()
            };
            let mut serving: Vec<BackendIndex> = Vec::new();
            let mut open: Vec<BackendIndex> = Vec::new();
            for (turn, step) in steps.iter().enumerate() {
                let now = turn as f64 * 0.3;
                match *step {
                    Step::Add(weight) => serving.push(balancer.add(at(now), f64::from(weight), false)),
                    Step::Remove(which) if !serving.is_empty() => {
                        let slot = serving.remove(which as usize % serving.len());
                        balancer.drain(slot);
                        balancer.remove_if_drained(slot);
                        prop_assert_eq!(balancer.counters(slot).is_none(), !open.contains(&slot), "{}", name);
                    }
                    Step::Pick => match balancer.pick(request(now), &view) {
                        Ok(slot) => {
                            prop_assert!(serving.contains(&slot), "{name} picked {slot} of {serving:?}");
                            open.push(slot);
                        }
                        Err(_) => prop_assert!(serving.is_empty(), "{name} refused with {serving:?}"),
                    },
                    Step::Done(which, ok) if !open.is_empty() => {
                        let slot = open.remove(which as usize % open.len());
                        balancer.done(at(now), slot, if ok { FAST } else { BAD }, &view);
                    }
                    Step::Weigh(which, weight) if !serving.is_empty() => {
                        balancer.weigh(serving[which as usize % serving.len()], f64::from(weight));
                    }
                    _ => {}
                }
                for state in balancer.slots(at(now), &view) {
                    let held = open.iter().filter(|&&slot| slot == state.slot).count();
                    prop_assert_eq!(state.in_flight, held as u64, "{}", name);
                    prop_assert!(held > 0 || serving.contains(&state.slot), "{name}: slot {} lingers", state.slot);
                }
            }
        }
    }

    #[test]
    fn the_same_seed_gives_the_same_picks(seed in any::<u64>()) {
        let run = |policy: Box<dyn Policy>| -> Vec<BackendIndex> {
            let mut balancer = Balancer::new(policy);
            for weight in 1..6 {
                balancer.add(Instant::ZERO, f64::from(weight), true);
            }
            (0..50).map(|_| balancer.pick(request(0.0), &LayerView::default()).unwrap()).collect()
        };
        prop_assert_eq!(run(Box::new(RandomChoice::new(seed))), run(Box::new(RandomChoice::new(seed))));
        prop_assert_eq!(run(Box::new(WeightedRandom::new(seed))), run(Box::new(WeightedRandom::new(seed))));
        prop_assert_eq!(run(Box::new(TwoChoices::new(seed))), run(Box::new(TwoChoices::new(seed))));
    }

    #[test]
    fn weighted_round_robin_is_exact_for_integer_weights(weights in prop::collection::vec(1u32..20, 1..12)) {
        let mut balancer = balancer(
            WeightedRoundRobin::default(),
            &weights.iter().copied().map(f64::from).collect::<Vec<_>>(),
        );
        for _ in 0..3 {
            let shares = serve(&mut balancer, &LayerView::default(), 0.0, weights.iter().sum::<u32>() as usize, &[]);
            for (slot, &weight) in weights.iter().enumerate() {
                prop_assert_eq!(shares[&(slot as BackendIndex)], weight as usize);
            }
        }
    }

    #[test]
    fn least_connections_agrees_with_a_naive_model(weights in prop::collection::vec(1u32..5, 1..8), seed in any::<u64>()) {
        let weights: Vec<f64> = weights.into_iter().map(f64::from).collect();
        let mut balancer = balancer(LeastConnections::default(), &weights);
        let mut random = Random::new(seed);
        let mut load = vec![0u32; weights.len()];
        for _ in 0..200 {
            let slot = balancer.pick(request(0.0), &LayerView::default()).unwrap() as usize;
            let after = |slot: usize| f64::from(load[slot] + 1) * (1.0 / weights[slot]);
            let least = (0..load.len()).map(after).fold(f64::INFINITY, f64::min);
            // If a least loaded backend is idle, any idle backend may be picked: they take turns.
            let idle = load[slot] == 0 && (0..load.len()).any(|other| load[other] == 0 && after(other) <= least);
            prop_assert!(after(slot) <= least || idle);
            load[slot] += 1;
            if random.below(2) == 0 {
                let busy: Vec<usize> = (0..load.len()).filter(|&slot| load[slot] > 0).collect();
                let ended = busy[random.below(busy.len() as u64) as usize];
                load[ended] -= 1;
                balancer.done(at(0.0), ended as BackendIndex, FAST, &LayerView::default());
            }
        }
    }

    #[test]
    #[ignore = "slow"]
    fn weighted_random_keeps_its_weights_behind_a_filter(seed in any::<u64>()) {
        let mut balancer = balancer(WeightedRandom::new(seed), &[8.0, 1.0, 3.0, 4.0]);
        let view = balancer.trust(&LayerView::default());
        for slot in 1..4 {
            balancer.judge(&view, slot, None);
        }
        let shares = serve(&mut balancer, &view, 0.0, 8_000, &[]);
        prop_assert!(!shares.contains_key(&0));
        for (slot, expected) in [(1, 1_000.0), (2, 3_000.0), (3, 4_000.0)] {
            // Six standard deviations of a binomial draw.
            let spread: f64 = 6.0 * (expected * (1.0 - expected / 8_000.0_f64)).sqrt();
            prop_assert!((shares[&slot] as f64 - expected).abs() < spread, "{shares:?}");
        }
    }
}
