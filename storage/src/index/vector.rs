//! Vector search: exact similarity, quantized storage and an inverted file.
//!
//! A [`VectorSet`] returns approximate scores, so callers request more results than they need and
//! rescore them with [`Similarity::score`]. Everything here is deterministic and uses no threads.
//!
//! [`ListBuilder`] writes the vectors of an SSTable, and [`ListSearch`] reads them through the block
//! cache.

mod clustering;
mod lists;
mod pages;
mod quantized;
#[cfg(test)]
mod tests;

pub(crate) use clustering::ListBuilder;
pub(crate) use lists::ListSearch;
pub(crate) use quantized::{Neighbor, VectorSet, keep_nearest};

use super::options::Similarity;

/// Independent accumulators per sum. The compiler cannot reorder float additions, so it only
/// vectorizes a sum that is already split.
const LANES: usize = 16;

impl Similarity {
    /// Returns the cosine, the inner product or the negated squared distance of `a` and `b`.
    ///
    /// Higher is more similar, in the order of the CQL `similarity_*` functions. An undefined
    /// score, such as the cosine of a zero vector, is [`f32::NEG_INFINITY`] and never NaN.
    #[must_use]
    pub fn score(self, a: &[f32], b: &[f32]) -> f32 {
        let score = match self {
            Similarity::Cosine => {
                let norms = (f64::from(dot(a, a)) * f64::from(dot(b, b))).sqrt();
                if norms > 0.0 { (f64::from(dot(a, b)) / norms) as f32 } else { f32::NAN }
            }
            Similarity::DotProduct => dot(a, b),
            Similarity::Euclidean => -sum_pairs(a, b, |a, b| (a - b) * (a - b)),
        };
        if score.is_nan() { f32::NEG_INFINITY } else { score }
    }
}

fn dot(a: &[f32], b: &[f32]) -> f32 {
    sum_pairs(a, b, |a, b| a * b)
}

fn sum_pairs(a: &[f32], b: &[f32], term: impl Fn(f32, f32) -> f32) -> f32 {
    let (a_chunks, a_tail) = a.as_chunks::<LANES>();
    let (b_chunks, b_tail) = b.as_chunks::<LANES>();
    let tail: f32 = a_tail.iter().zip(b_tail).map(|(a, b)| term(*a, *b)).sum();
    if a_chunks.is_empty() {
        return tail;
    }
    let mut sums = [0.0; LANES];
    for (a, b) in a_chunks.iter().zip(b_chunks) {
        for lane in 0..LANES {
            sums[lane] += term(a[lane], b[lane]);
        }
    }
    sums.iter().sum::<f32>() + tail
}

/// Replaces the contents of `out` with the `dimension` big-endian `f32` values in `bytes`.
///
/// Returns `false` if the length is wrong or a component is not finite.
pub(crate) fn decode_vector(bytes: &[u8], dimension: usize, out: &mut Vec<f32>) -> bool {
    let (components, tail) = bytes.as_chunks();
    out.clear();
    out.extend(components.iter().map(|component| f32::from_be_bytes(*component)));
    tail.is_empty() && out.len() == dimension && is_finite(out)
}

fn is_finite(vector: &[f32]) -> bool {
    // Unlike `all`, a fold has no early exit and vectorizes.
    vector.iter().fold(true, |finite, component| finite & component.is_finite())
}
