//! Deletions of a multi-cell column, row, range or partition.

/// A tombstone that shadows all data at or below its timestamp.
///
/// Ordered by timestamp, then by local deletion time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Deletion {
    /// Timestamp in microseconds, assigned by the client or the coordinator.
    pub timestamp: i64,
    /// Seconds since the Unix epoch on the coordinator's clock, used for purging. Never negative.
    pub local_deletion_time: i64,
}

impl Deletion {
    /// The absence of a deletion. Sorts before all others and shadows nothing.
    pub const NONE: Deletion = Deletion { timestamp: i64::MIN, local_deletion_time: i64::MAX };

    /// Creates a deletion from a `timestamp` (microseconds) and a `local_deletion_time` (seconds).
    pub fn new(timestamp: i64, local_deletion_time: i64) -> Deletion {
        Deletion { timestamp, local_deletion_time }
    }

    /// Returns whether this is [`Deletion::NONE`].
    #[inline]
    pub fn is_none(&self) -> bool {
        *self == Deletion::NONE
    }

    /// Returns whether data with this timestamp is shadowed.
    pub fn deletes(&self, timestamp: i64) -> bool {
        timestamp <= self.timestamp && !self.is_none()
    }

    /// Returns the newer of the two deletions.
    #[must_use]
    #[inline]
    pub fn newer(self, other: Deletion) -> Deletion {
        self.max(other)
    }
}

impl PartialOrd for Deletion {
    fn partial_cmp(&self, other: &Deletion) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Deletion {
    #[inline]
    fn cmp(&self, other: &Deletion) -> std::cmp::Ordering {
        // NONE has the maximum local deletion time but must still sort first.
        let rank = |d: &Deletion| (!d.is_none(), d.timestamp, d.local_deletion_time);
        rank(self).cmp(&rank(other))
    }
}

impl Default for Deletion {
    fn default() -> Deletion {
        Deletion::NONE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn none_sorts_first_and_shadows_nothing() {
        let oldest = Deletion::new(i64::MIN, 0);
        assert!(Deletion::NONE < oldest);
        assert!(!Deletion::NONE.deletes(i64::MIN));
        assert!(oldest.deletes(i64::MIN));
        assert_eq!(Deletion::NONE.newer(oldest), oldest);
    }

    #[test]
    fn orders_by_timestamp_then_local_deletion_time() {
        assert!(Deletion::new(2, 1) > Deletion::new(1, 9));
        assert!(Deletion::new(2, 3) > Deletion::new(2, 1));
        assert!(Deletion::new(5, 0).deletes(5) && !Deletion::new(5, 0).deletes(6));
    }
}
