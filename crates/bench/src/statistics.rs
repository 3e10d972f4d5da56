//! Medians with confidence intervals.

use serde::Serialize;

/// Lowest probability with which an interval contains the true median.
const CONFIDENCE: f64 = 0.95;

/// Median of repeated measurements, and an interval for the true median.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(crate) struct Summary {
    pub(crate) median: f64,
    /// Interval that contains the true median with a probability of at least 95 %, for any distribution: two
    /// order statistics, by the sign test. Of fewer than six values it is the smallest and the largest, which
    /// cover less.
    pub(crate) low: f64,
    pub(crate) high: f64,
    pub(crate) quartile_1: f64,
    pub(crate) quartile_3: f64,
    pub(crate) count: usize,
}

impl Summary {
    /// `None`: there are no values.
    pub(crate) fn of(values: impl IntoIterator<Item = f64>) -> Option<Self> {
        let mut values: Vec<f64> = values.into_iter().collect();
        values.sort_by(f64::total_cmp);
        let count = values.len();
        let first = values.first().copied()?;
        let last = values.last().copied()?;
        let cut = sign_test_cut(count);
        Some(Self {
            median: quantile(&values, 0.5)?,
            low: values.get(cut).copied().unwrap_or(first),
            high: values.get(count - 1 - cut).copied().unwrap_or(last),
            quartile_1: quantile(&values, 0.25)?,
            quartile_3: quantile(&values, 0.75)?,
            count,
        })
    }
}

/// How many of `count` sorted values can be left out at each end, so that the rest covers the median with
/// [`CONFIDENCE`]. The number of values below the median is binomial with p = 1/2; with `cut` left out, the
/// interval misses the median if at most `cut` values are below it, or at most `cut` above.
fn sign_test_cut(count: usize) -> usize {
    let all = 2f64.powi(i32::try_from(count).unwrap_or(i32::MAX));
    let mut ways = 1.0;
    let mut below = 1.0;
    let mut cut = 0;
    // `below`: sequences in which at most `cut` values are below the median.
    while 2.0 * below / all <= 1.0 - CONFIDENCE {
        cut += 1;
        ways *= (count + 1 - cut) as f64 / cut as f64;
        below += ways;
    }
    cut.saturating_sub(1)
}

/// Quantile of sorted values, interpolated between two of them.
pub(crate) fn quantile(sorted: &[f64], share: f64) -> Option<f64> {
    let place = share * sorted.len().checked_sub(1)? as f64;
    let low = place.floor() as usize;
    let high = place.ceil() as usize;
    Some(sorted[low] + (sorted[high] - sorted[low]) * (place - place.floor()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(values: &[f64]) -> Summary {
        Summary::of(values.iter().copied()).unwrap()
    }

    #[test]
    fn median_ignores_order_and_outliers() {
        assert_eq!(summary(&[3.0, 1.0, 2.0]).median, 2.0);
        assert_eq!(summary(&[4.0, 1.0, 3.0, 2.0]).median, 2.5);
        assert_eq!(summary(&[1.0, 1e9, 1.0, 1.0, 1.0]).median, 1.0);
        assert!(Summary::of([]).is_none());
    }

    #[test]
    fn interval_equals_tables_of_the_sign_test() {
        for (count, cut) in
            [(1, 0), (5, 0), (6, 0), (8, 0), (9, 1), (11, 1), (12, 2), (15, 3), (20, 5), (25, 7)]
        {
            assert_eq!(sign_test_cut(count), cut, "{count}");
        }
        let values: Vec<f64> = (1..=15).map(f64::from).collect();
        let Summary { median, low, high, .. } = summary(&values);
        assert_eq!((median, low, high), (8.0, 4.0, 12.0));
    }

    #[test]
    fn interval_covers_the_median_with_its_confidence() {
        // Each bit says whether a value is below the median.
        for count in 6..=16_u32 {
            let cut = sign_test_cut(count as usize) as u32;
            let outside = (0..1_u32 << count).filter(|below| {
                let below = below.count_ones();
                below <= cut || below >= count - cut
            });
            let covered = 1.0 - outside.count() as f64 / f64::from(1_u32 << count);
            assert!(covered >= CONFIDENCE, "{count}: {covered}");
        }
    }

    #[test]
    fn quartiles_are_interpolated() {
        let Summary { quartile_1, quartile_3, count, .. } = summary(&[1.0, 2.0, 3.0, 4.0, 5.0]);
        assert_eq!((quartile_1, quartile_3, count), (2.0, 4.0, 5));
    }
}
