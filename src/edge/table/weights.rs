//! Shares requests between backends with nginx's smooth weighted round robin.
//!
//! **Invariant:** in any run of as many requests as the weights add up to, each backend gets exactly its weight.

use parking_lot::Mutex;
use routing::WeightedBackend;

/// The credit of each backend of one route. All workers share it.
#[derive(Default)]
pub struct Rotation(Mutex<Vec<i64>>);

impl Rotation {
    /// Returns the index of the backend whose turn it is, or `None` if none has a weight.
    pub fn next(&self, backends: &[WeightedBackend]) -> Option<usize> {
        if let [only] = backends {
            return (only.weight > 0).then_some(0);
        }

        let mut credits = self.0.lock();
        credits.resize(backends.len(), 0);
        let mut total = 0;
        for (credit, backend) in credits.iter_mut().zip(backends) {
            *credit += i64::from(backend.weight);
            total += i64::from(backend.weight);
        }
        let (index, credit) = credits.iter_mut().enumerate().max_by_key(|(_, credit)| **credit)?;
        *credit -= total;
        (total > 0).then_some(index)
    }
}

#[test]
fn the_shares_are_exact_in_every_window() {
    let backends =
        [700_000, 200_000, 100_000, 0].map(|weight| WeightedBackend { weight, target: None, filters: Vec::new() });
    let rotation = Rotation::default();
    let turns = Vec::from_iter((0..100).map(|_| rotation.next(&backends).unwrap()));
    for window in turns.windows(10) {
        assert_eq!([0, 1, 2, 3].map(|index| window.iter().filter(|turn| **turn == index).count()), [7, 2, 1, 0]);
    }
}
