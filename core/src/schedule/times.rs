//! The seconds of a day that a rule selects, as bit masks for hours, minutes and seconds.

use super::civil::DAY_S;

/// A set of times of day. It contains every combination of the selected hours, minutes and seconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct TimesOfDay {
    /// Bit h is set if hour h is selected. Like `minutes` and `seconds`, this mask always has at
    /// least one bit set.
    pub(super) hours: u32,
    /// Bit m is set if minute m is selected.
    pub(super) minutes: u64,
    /// Bit s is set if second s is selected.
    pub(super) seconds: u64,
}

/// All hours.
pub(super) const ALL_HOURS: u32 = (1 << 24) - 1;

/// Bit mask that selects all 60 minutes or all 60 seconds.
pub(super) const ALL_MINUTES_OR_SECONDS: u64 = (1 << 60) - 1;

impl TimesOfDay {
    /// Returns the number of seconds in the set.
    pub(super) fn len(&self) -> u64 {
        u64::from(self.hours.count_ones() * self.minutes.count_ones() * self.seconds.count_ones())
    }

    /// Returns the first second in the set.
    pub(super) fn first(&self) -> i64 {
        from_hms(
            self.hours.trailing_zeros(),
            self.minutes.trailing_zeros(),
            self.seconds.trailing_zeros(),
        )
    }

    /// Returns the first selected time at or after `from`, in seconds since midnight. Returns
    /// `None` if there is no such time, or if `from` is past the end of the day.
    pub(super) fn next(&self, from: i64) -> Option<i64> {
        if from >= DAY_S {
            return None;
        }

        // Try the rest of this minute, and then the rest of this hour.
        let (hour, minute, second) = to_hms(from);
        if self.hours & (1 << hour) != 0 {
            if self.minutes & (1 << minute) != 0
                && let Some(next_second) = next_set_bit(self.seconds, second)
            {
                return Some(from_hms(hour, minute, next_second));
            }
            if let Some(next_minute) = next_set_bit(self.minutes, minute + 1) {
                return Some(from_hms(hour, next_minute, self.seconds.trailing_zeros()));
            }
        }

        let next_hour = next_set_bit(u64::from(self.hours), hour + 1)?;
        Some(from_hms(next_hour, self.minutes.trailing_zeros(), self.seconds.trailing_zeros()))
    }

    /// Counts the selected times before `end`. `end` is in seconds since midnight, and may be
    /// 86,400 for the end of the day.
    pub(super) fn count_before(&self, end: i64) -> u64 {
        if end >= DAY_S {
            return self.len();
        }

        let (hour, minute, second) = to_hms(end);
        let per_minute = self.seconds.count_ones();
        let per_hour = self.minutes.count_ones() * per_minute;

        // Add up the earlier hours, the earlier minutes of this hour, and the earlier seconds of
        // this minute.
        let mut count = count_bits_below(u64::from(self.hours), hour) * per_hour;
        if self.hours & (1 << hour) != 0 {
            count += count_bits_below(self.minutes, minute) * per_minute;
            if self.minutes & (1 << minute) != 0 {
                count += count_bits_below(self.seconds, second);
            }
        }
        u64::from(count)
    }

    /// Returns the nth selected time, in seconds since midnight. `number` is zero-based and must be
    /// less than [`len`](Self::len).
    pub(super) fn nth_second(&self, number: u64) -> i64 {
        let per_minute = u64::from(self.seconds.count_ones());
        let per_hour = u64::from(self.minutes.count_ones()) * per_minute;

        let hour = nth_bit(u64::from(self.hours), number / per_hour);
        let minute = nth_bit(self.minutes, number % per_hour / per_minute);
        let second = nth_bit(self.seconds, number % per_minute);
        from_hms(hour, minute, second)
    }
}

/// Converts a number of seconds since midnight (below 86,400) to hour, minute and second.
fn to_hms(second: i64) -> (u32, u32, u32) {
    let second = second as u32;
    (second / 3600, second / 60 % 60, second % 60)
}

fn from_hms(hour: u32, minute: u32, second: u32) -> i64 {
    i64::from(hour * 3600 + minute * 60 + second)
}

/// Returns the position of the lowest set bit at or above position `bit`. `bit` must be at most 60.
fn next_set_bit(bits: u64, bit: u32) -> Option<u32> {
    let rest = (bits >> bit) << bit;
    (rest != 0).then(|| rest.trailing_zeros())
}

/// Counts the set bits below position `bit`. `bit` must be at most 60.
fn count_bits_below(bits: u64, bit: u32) -> u32 {
    (bits & ((1 << bit) - 1)).count_ones()
}

/// Returns the position of the nth set bit, counted from 0.
pub(super) fn nth_bit(mut bits: u64, number: u64) -> u32 {
    for _ in 0..number {
        // Clear the lowest set bit.
        bits &= bits.wrapping_sub(1);
    }
    bits.trailing_zeros()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_set_queries_match_a_second_by_second_loop() {
        let times = |hours, minutes, seconds| TimesOfDay { hours, minutes, seconds };
        for times in [
            TimesOfDay {
                hours: ALL_HOURS,
                minutes: ALL_MINUTES_OR_SECONDS,
                seconds: ALL_MINUTES_OR_SECONDS,
            },
            times(1 << 23, 1 << 59, 1 << 59),
            times(0b1000_0001, 1 | 1 << 30, 0b11),
            times(ALL_HOURS, 1 << 7, 1 << 40 | 1),
        ] {
            let each: Vec<i64> = (0..86_400)
                .filter(|s| {
                    let (h, m, s) = to_hms(*s);
                    times.hours >> h & 1 == 1
                        && times.minutes >> m & 1 == 1
                        && times.seconds >> s & 1 == 1
                })
                .collect();

            assert_eq!(times.len(), each.len() as u64);
            assert_eq!(times.first(), each[0]);

            let mut at = 0;
            for second in 0..=86_400 {
                assert_eq!(times.count_before(second), at as u64, "{second}");
                assert_eq!(times.next(second), each.get(at).copied(), "{second}");
                if each.get(at) == Some(&second) {
                    assert_eq!(times.nth_second(at as u64), second);
                    at += 1;
                }
            }
        }
    }
}
