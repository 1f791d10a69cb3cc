//! The layer that admits only backends whose labels satisfy a policy.

use super::BackendIndex;
use super::policy::cell;

/// The verdicts on the backends' labels. A backend without a verdict is refused, so that errors fail closed.
#[derive(Clone, Debug, Default)]
pub struct Trusted {
    verdicts: Vec<Option<TrustVerdict>>,
}

#[derive(Clone, Debug)]
enum TrustVerdict {
    Trusted,
    Refused(String),
}

impl Trusted {
    /// Records the verdict on `slot`. `refusal` is the reason why the backend does not satisfy the policy, or `None` if
    /// it does.
    pub fn judge(&mut self, slot: BackendIndex, refusal: Option<String>) {
        *cell(&mut self.verdicts, slot) = Some(refusal.map_or(TrustVerdict::Trusted, TrustVerdict::Refused));
    }

    pub(super) fn forget(&mut self, slot: BackendIndex) {
        *cell(&mut self.verdicts, slot) = None;
    }

    pub(super) fn refusal(&self, slot: BackendIndex) -> Option<&str> {
        match self.verdicts.get(slot as usize) {
            Some(Some(TrustVerdict::Trusted)) => None,
            Some(Some(TrustVerdict::Refused(reason))) => Some(reason),
            Some(None) | None => Some("it has no labels"),
        }
    }
}
