//! The recall and the scores of a quantized set of vectors.

use std::collections::BTreeSet;
use std::ops::Range;

use helenus_platform::random::{Random, SeededRandom};

use super::Similarity::{self, Cosine, DotProduct, Euclidean};
use super::{VectorSet, decode_vector};

const SIMILARITIES: [Similarity; 3] = [Cosine, DotProduct, Euclidean];
const NODES: u32 = 3000;
const QUERIES: u32 = 30;

/// Returns vectors around 20 centers that do not depend on `seed`.
fn clustered(seed: u64, count: u32, dimension: usize) -> Vec<Vec<f32>> {
    let random = SeededRandom::new(seed);
    let uniform = |random: &SeededRandom| random.below(1 << 20) as f32 / (1 << 19) as f32 - 1.0;
    let vector = |_| {
        let center = SeededRandom::new(100 + random.below(20));
        (0..dimension).map(|_| uniform(&center) + 0.5 * uniform(&random)).collect()
    };
    (0..count).map(vector).collect()
}

fn build(vectors: &[Vec<f32>], similarity: Similarity) -> VectorSet {
    let mut set = VectorSet::new(vectors[0].len(), similarity);
    for (node, vector) in (0..).zip(vectors) {
        assert_eq!(set.push(vector), node);
    }
    set
}

/// Searches and checks the number, order, range and uniqueness of the results.
fn search(set: &VectorSet, query: &[f32], count: usize, nodes: Range<u32>) -> Vec<(f32, u32)> {
    let results = set.scan(query, count, nodes.clone());
    assert_eq!(results.len(), count.min(nodes.len()));
    assert!(results.iter().all(|(score, node)| !score.is_nan() && nodes.contains(node)));
    assert!(results.is_sorted_by(|a, b| a.0 >= b.0));
    assert_eq!(results.iter().map(|result| result.1).collect::<BTreeSet<_>>().len(), results.len());
    results
}

/// Requires 20 results to contain 97% of the true top 10, for the whole set and for ranges.
fn assert_recall(vectors: &[Vec<f32>], queries: &[Vec<f32>], similarity: Similarity) -> VectorSet {
    let set = build(vectors, similarity);
    let len = vectors.len() as u32;
    for nodes in [0..len, len / 6..len - 100, 700..800] {
        let mut found = 0;
        for query in queries {
            let exact = |node: u32| similarity.score(query, &vectors[node as usize]);
            let mut scores: Vec<f32> = nodes.clone().map(exact).collect();
            scores.sort_by(|a, b| b.total_cmp(a));
            // Rounding errors order tied scores arbitrarily.
            let tenth = scores[9] - scores[9].abs() * 1e-6;
            let results = search(&set, query, 20, nodes.clone());
            found += results.iter().filter(|(_, node)| exact(*node) >= tenth).take(10).count();
        }
        let recall = found as f64 / (10 * queries.len()) as f64;
        assert!(recall >= 0.97, "{similarity:?} {} {nodes:?}: {recall}", vectors[0].len());
    }
    set
}

#[test]
fn exact_scores() {
    let (a, b) = ([3.0, 4.0].repeat(9), [4.0, 3.0].repeat(9));
    assert_eq!(SIMILARITIES.map(|similarity| similarity.score(&a, &b)), [0.96, 216.0, -18.0]);
    assert_eq!(Cosine.score(&[0.0], &[1.0]), f32::NEG_INFINITY);
    for similarity in SIMILARITIES {
        assert_eq!(similarity.score(&[f32::NAN], &[1.0]), f32::NEG_INFINITY);
    }
}

#[test]
fn decode_vector_rejects_wrong_length_and_non_finite_components() {
    let mut out = vec![7.0];
    assert!(decode_vector(&[0x3f, 0x80, 0, 0, 0xc0, 0, 0, 0], 2, &mut out));
    assert_eq!(out, [1.0, -2.0]);
    for bytes in [&[][..], &[0; 5], &[0; 8], &f32::NAN.to_be_bytes(), &f32::INFINITY.to_be_bytes()]
    {
        assert!(!decode_vector(bytes, 1, &mut out));
    }
}

#[test]
fn recall_and_scores_match_brute_force() {
    for similarity in SIMILARITIES {
        for dimension in [1, 2, 16, 50] {
            let vectors = clustered(1, NODES, dimension);
            let queries = clustered(2, QUERIES, dimension);
            let set = assert_recall(&vectors, &queries, similarity);
            assert_eq!(set.is_quantized(), dimension == 50);
            for (score, node) in search(&set, &queries[0], 20, 0..NODES) {
                let exact = similarity.score(&queries[0], &vectors[node as usize]);
                assert!((score - exact).abs() <= 0.02 * exact.abs(), "{score} {exact}");
            }
        }
    }
}

#[test]
fn large_offsets_preserve_recall() {
    // One offset is subtracted; two opposite offsets prevent quantization.
    for (dimension, offsets) in [(2, [1e3, 1e3]), (40, [1e3, 1e3]), (40, [1e3, -1e3])] {
        let [mut vectors, queries] = [NODES, QUERIES].map(|count| {
            let vectors = clustered(count.into(), count, dimension);
            let shift = |(vector, offset): (&Vec<f32>, &f32)| {
                vector.iter().map(|x| offset + 0.01 * x).collect()
            };
            vectors.iter().zip(offsets.iter().cycle()).map(shift).collect::<Vec<Vec<f32>>>()
        });
        vectors[0].fill(0.0);
        let set = assert_recall(&vectors, &queries, Euclidean);
        assert_eq!(set.is_quantized(), dimension == 40 && offsets[0] == offsets[1]);
    }
}

#[test]
fn duplicates_are_returned_and_do_not_trap_searches() {
    for similarity in SIMILARITIES {
        for dimension in [4, 40] {
            let mut vectors = clustered(1, 2 * NODES, dimension);
            let mut queries = clustered(2, QUERIES, dimension);
            for node in (0..500).chain((500..vectors.len()).step_by(2)) {
                vectors[node] = vectors[0].clone();
            }
            queries[0] = vectors[0].clone();
            assert_recall(&vectors, &queries, similarity);
        }
    }
}

#[test]
fn undefined_scores_sort_last() {
    for similarity in SIMILARITIES {
        for dimension in [3, 40] {
            let mut vectors = clustered(1, 2000, dimension);
            let special = [f32::NAN, f32::INFINITY, 0.0, f32::MAX, f32::MIN, 1e-44];
            for (vector, value) in vectors.iter_mut().step_by(60).zip(special.iter().cycle()) {
                vector.fill(*value);
            }
            let set = build(&vectors, similarity);
            for query in special.map(|value| vec![value; dimension]).iter().chain([&Vec::new()]) {
                search(&set, query, 10, 0..2000);
            }
            let results = search(&set, &vectors[1], usize::MAX, 0..2000);
            let undefined = |node| results.contains(&(f32::NEG_INFINITY, node));
            assert!(undefined(0) && undefined(60) && undefined(360) && !undefined(1));
            assert_eq!((undefined(120), undefined(480)), (similarity == Cosine, undefined(120)));
        }
    }
}

#[test]
fn largest_dimension_is_quantized() {
    let vectors = clustered(1, 260, 8192);
    let mut set = VectorSet::new(8192, Cosine);
    vectors.iter().for_each(|vector| _ = set.push(vector));
    assert!(set.heap_bytes() < 3 * 8192 * set.len());
    assert_eq!(set.scan(&vectors[258], 1, 0..260), [(1.0, 258)]);
}
