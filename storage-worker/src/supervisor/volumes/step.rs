//! Chooses the size of a thin volume's extension, which follows the rate at which its guest writes.

use sdm_proto::guests::Headroom;

/// An extension lasts this long at the guest's recent rate.
const LASTS_MS: u64 = 60_000;

/// An extension is at most this many times as large as the last one, so that a short burst takes little space.
const FACTOR_MAX: u32 = 4;
const HEADROOMS_MAX: u32 = 8;

/// An extension adds at least this fraction of a volume, so that a large one does not get too many runs.
const VOLUME_SHARE: u32 = 128;

/// An extension, with the write that caused it.
#[derive(Clone, Copy)]
pub(super) struct Step {
    extents: u32,
    offset: u64,
    at_ms: u64,
}

impl Step {
    /// The rate decides, not the time between extensions: slow storage makes that time long for a fast guest too.
    pub fn after(last: Option<&Self>, headroom: Headroom, offset: u64, now_ms: u64) -> Self {
        let Some(last) = last else { return Self { extents: 1, offset, at_ms: now_ms } };
        let written_bytes = offset.saturating_sub(last.offset);
        let elapsed_ms = now_ms.saturating_sub(last.at_ms).max(1);
        let expected_bytes = (written_bytes / elapsed_ms).saturating_mul(LASTS_MS);
        let expected = u32::try_from(expected_bytes / headroom.extent_bytes.max(1)).unwrap_or(u32::MAX);
        let limit = (FACTOR_MAX * last.extents).min(HEADROOMS_MAX * headroom.extents);
        Self { extents: expected.min(limit).max(1), offset, at_ms: now_ms }
    }

    /// A write beyond this offset makes a volume of `count` extents grow. A fast guest's volume grows earlier, when half
    /// of its last extension is left beside the headroom.
    pub fn threshold(last: Option<&Self>, headroom: Headroom, count: u32) -> u64 {
        let early = if count < headroom.full_extents() { last.map_or(0, |last| last.extents / 2) } else { 0 };
        headroom.threshold(count).saturating_sub(u64::from(early) * headroom.extent_bytes)
    }

    /// The extents that a volume of `count` extents has after this extension.
    pub fn extended_count(&self, headroom: Headroom, count: u32) -> u32 {
        let needed = headroom.extents_after(self.offset.saturating_add(1));
        let step_extents = self.extents.max(count / VOLUME_SHARE);
        let stepped = needed.max(count + 1).saturating_add(step_extents - 1);
        let full = headroom.full_extents();
        if count < full { stepped.min(full).max(needed) } else { stepped }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const HEADROOM: Headroom = Headroom { extents: 8, extent_bytes: 128 * MIB, virtual_bytes: 1 << 40 };

    /// The sizes of the first extensions of a guest that writes at a constant rate.
    fn steps_at(mib_per_second: u64) -> Vec<u32> {
        let mut count = 9;
        let mut last = None;
        let mut steps = Vec::new();
        for _ in 0..6 {
            let offset = Step::threshold(last.as_ref(), HEADROOM, count);
            let step = Step::after(last.as_ref(), HEADROOM, offset, offset / MIB * 1000 / mib_per_second);
            let extended = step.extended_count(HEADROOM, count);
            steps.push(extended - count);
            count = extended;
            last = Some(step);
        }
        steps
    }

    #[test]
    fn steps_follow_the_rate_of_the_guest() {
        assert_eq!(steps_at(1), [1, 1, 1, 1, 1, 1]);
        assert_eq!(steps_at(12), [1, 4, 5, 5, 5, 5]);
        assert_eq!(steps_at(500), [1, 4, 16, 64, 64, 64]);
    }

    #[test]
    fn a_fast_guest_is_extended_earlier_until_its_disk_is_full() {
        let last = Step { extents: 16, offset: 0, at_ms: 0 };
        let full = HEADROOM.full_extents();
        assert_eq!([None, Some(&last)].map(|last| Step::threshold(last, HEADROOM, 100) / (128 * MIB)), [92, 84]);
        assert_eq!(Step::threshold(Some(&last), HEADROOM, full), HEADROOM.threshold(full));
    }

    #[test]
    fn a_guest_that_was_idle_starts_with_one_extent_again() {
        let last = Step { extents: 64, offset: 0, at_ms: 0 };
        assert_eq!(Step::after(Some(&last), HEADROOM, 8192 * MIB, 24 * 3_600_000).extents, 1);
    }
}
