//! Flat vector storage with scalar quantization.
//!
//! A set starts with `f32` components. When it reaches [`SAMPLE_VECTORS`], it switches to one byte
//! per component and one scale per vector, unless the dimension is low or quantization reorders the
//! neighbors within that sample. The median of the sample is subtracted first, so that a common
//! offset does not consume the eight bits.
//!
//! Cosine vectors are normalized and compared by Euclidean distance, which is invariant under that
//! subtraction. The inner product is not, so its reference vector is zero.

use std::collections::BinaryHeap;

use helenus_platform::codec::{CodecError, Put, Reader};

use super::{Similarity, is_finite};

const EXACT_DIMENSION_MAX: usize = 32;
const SAMPLE_VECTORS: usize = 256;
/// Quantization must preserve 90% of the nearest neighbors of this many sample vectors.
const SAMPLE_PROBES: u32 = 16;
const SAMPLE_NEIGHBORS: usize = 10;
const CODE_MAX: f32 = 127.0;

/// A node and its distance from a target, ordered by distance and then by node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Neighbor(i64);

impl Neighbor {
    pub(crate) fn new(distance: f32, node: u32) -> Neighbor {
        Neighbor(i64::from(flip_negative(distance.to_bits() as i32)) << 32 | i64::from(node))
    }

    pub(crate) fn distance(self) -> f32 {
        f32::from_bits(flip_negative((self.0 >> 32) as i32) as u32)
    }

    pub(crate) fn node(self) -> u32 {
        self.0 as u32
    }
}

/// Adds `neighbor` to `nearest` if it is among the `count` nearest.
#[inline]
pub(crate) fn keep_nearest<T: Ord>(nearest: &mut BinaryHeap<T>, count: usize, neighbor: T) {
    if nearest.len() < count {
        nearest.push(neighbor);
    } else if let Some(mut farthest) = nearest.peek_mut()
        && neighbor < *farthest
    {
        *farthest = neighbor;
    }
}

/// Converts between the bits of a float and an integer with the same order.
fn flip_negative(bits: i32) -> i32 {
    if bits < 0 { bits ^ i32::MAX } else { bits }
}

/// A vector in the representation of one [`VectorSet`], valid until the next `push`.
#[derive(Debug, Default)]
pub(super) struct Target {
    components: Vec<f32>,
    /// Widened once, rather than in every comparison.
    codes: Vec<i16>,
    factors: Factors,
    /// Receives the components of an encoded vector during a comparison.
    decoded: Vec<f32>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Factors {
    /// The value of one code unit; NaN if the vector has no defined score.
    scale: f32,
    /// The sum of the squared codes.
    squares: i32,
}

impl Factors {
    fn new(scale: f32, codes: &[i8]) -> Factors {
        let squares = codes.iter().map(|code| i32::from(*code).pow(2)).fold(0, i32::wrapping_add);
        Factors { scale, squares }
    }

    #[inline]
    fn read(reader: &mut Reader<'_>) -> Result<Factors, CodecError> {
        let scale = f32::from_bits(reader.u32_le()?);
        Ok(Factors { scale, squares: reader.u32_le()? as i32 })
    }
}

/// Vectors of one dimension, identified by sequential node ids.
#[derive(Debug)]
pub(crate) struct VectorSet {
    dimension: usize,
    similarity: Similarity,
    len: usize,
    /// Empty once the set is quantized. The remaining fields are empty until then.
    components: Vec<f32>,
    reference: Vec<f32>,
    codes: Vec<i8>,
    factors: Vec<Factors>,
}

impl VectorSet {
    /// Creates an empty set.
    pub(crate) fn new(dimension: usize, similarity: Similarity) -> VectorSet {
        VectorSet {
            dimension,
            similarity,
            len: 0,
            components: Vec::new(),
            reference: Vec::new(),
            codes: Vec::new(),
            factors: Vec::new(),
        }
    }

    /// Returns the number of vectors.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns the allocated memory.
    pub(crate) fn heap_bytes(&self) -> usize {
        (self.components.capacity() + self.reference.capacity()) * size_of::<f32>()
            + self.codes.capacity()
            + self.factors.capacity() * size_of::<Factors>()
    }

    /// Appends `vector` and returns its node id.
    ///
    /// A vector with the wrong dimension or a non-finite component scores [`f32::NEG_INFINITY`].
    pub(crate) fn push(&mut self, vector: &[f32]) -> u32 {
        self.push_normalized(&self.normalize(vector));
        if self.len == SAMPLE_VECTORS && self.dimension > EXACT_DIMENSION_MAX {
            self.try_quantize();
        }
        self.len as u32 - 1
    }

    /// Returns the `count` best of `nodes` with their approximate scores, best first.
    ///
    /// Scores are on the scale of [`Similarity::score`]. Unknown node ids are skipped.
    pub(crate) fn scan(
        &self,
        query: &[f32],
        count: usize,
        nodes: impl Iterator<Item = u32>,
    ) -> Vec<(f32, u32)> {
        let nearest = self.nearest(&self.query_target(query), count, nodes);
        nearest.into_iter().map(|neighbor| (self.score(neighbor), neighbor.node())).collect()
    }

    fn nearest(
        &self,
        target: &Target,
        count: usize,
        nodes: impl Iterator<Item = u32>,
    ) -> Vec<Neighbor> {
        let mut nearest = BinaryHeap::with_capacity(count.min(self.len));
        for node in nodes.filter(|node| (*node as usize) < self.len) {
            keep_nearest(&mut nearest, count, self.measure(target, node));
        }
        nearest.into_sorted_vec()
    }

    pub(super) fn is_quantized(&self) -> bool {
        !self.reference.is_empty()
    }

    fn row<'a, T>(&self, values: &'a [T], node: u32) -> &'a [T] {
        &values[node as usize * self.dimension..][..self.dimension]
    }

    /// Returns `vector`, at unit length for the cosine, or all NaN if it has no defined score.
    fn normalize(&self, vector: &[f32]) -> Vec<f32> {
        if vector.len() != self.dimension || !is_finite(vector) {
            return vec![f32::NAN; self.dimension];
        }
        if self.similarity != Similarity::Cosine {
            return vector.to_vec();
        }
        let inverse = vector.iter().map(|x| f64::from(*x).powi(2)).sum::<f64>().sqrt().recip();
        vector.iter().map(|x| (f64::from(*x) * inverse) as f32).collect()
    }

    fn push_normalized(&mut self, vector: &[f32]) {
        if self.is_quantized() {
            let (codes, factors) = self.quantize(vector);
            self.codes.extend(codes);
            self.factors.push(factors);
        } else {
            self.components.extend(vector);
        }
        self.len += 1;
    }

    fn quantize(&self, vector: &[f32]) -> (Vec<i8>, Factors) {
        let residuals = || vector.iter().zip(&self.reference).map(|(x, reference)| x - reference);
        // The bits of non-negative floats sort like their values, with NaN last.
        let largest = f32::from_bits(residuals().map(|x| x.abs().to_bits()).fold(0, u32::max));
        let scale = if largest.is_finite() { largest / CODE_MAX } else { f32::NAN };
        // `f32::round` is a library call on baseline x86-64.
        let codes: Vec<i8> = residuals().map(|x| (x / scale + 0.5f32.copysign(x)) as i8).collect();
        let factors = Factors::new(scale, &codes);
        (codes, factors)
    }

    fn try_quantize(&mut self) {
        let nodes = 0..self.len as u32;
        let median = |index: usize| {
            let column = self.components.iter().skip(index).step_by(self.dimension);
            let mut column: Vec<f32> = column.copied().filter(|x| x.is_finite()).collect();
            if column.is_empty() || self.similarity == Similarity::DotProduct {
                return 0.0;
            }
            let middle = column.len() / 2;
            *column.select_nth_unstable_by(middle, f32::total_cmp).1
        };
        let mut quantized = VectorSet::new(self.dimension, self.similarity);
        quantized.reference = (0..self.dimension).map(median).collect();
        for node in nodes.clone() {
            quantized.push_normalized(self.row(&self.components, node));
        }

        let mut preserved = 0;
        for probe in 0..SAMPLE_PROBES {
            let [exact, approximate] = [&*self, &quantized]
                .map(|set| set.nearest(&set.node_target(probe), SAMPLE_NEIGHBORS, nodes.clone()));
            let Some(farthest) = exact.last() else { return };
            let target = self.node_target(probe);
            let distances = approximate.iter().map(|n| self.measure(&target, n.node()).distance());
            preserved += distances.filter(|distance| *distance <= farthest.distance()).count();
        }
        if preserved * 10 >= SAMPLE_PROBES as usize * SAMPLE_NEIGHBORS * 9 {
            *self = quantized;
        }
    }

    pub(super) fn query_target(&self, query: &[f32]) -> Target {
        let components = self.normalize(query);
        if !self.is_quantized() {
            return Target { components, ..Target::default() };
        }
        let (codes, factors) = self.quantize(&components);
        Target { codes: codes.into_iter().map(i16::from).collect(), factors, ..Target::default() }
    }

    pub(super) fn node_target(&self, node: u32) -> Target {
        if !self.is_quantized() {
            let components = self.row(&self.components, node).to_vec();
            return Target { components, ..Target::default() };
        }
        let codes = self.row(&self.codes, node).iter().copied().map(i16::from).collect();
        Target { codes, factors: self.factors[node as usize], ..Target::default() }
    }

    /// Measures the squared distance or the negated inner product; infinite if undefined.
    pub(super) fn measure(&self, target: &Target, node: u32) -> Neighbor {
        if !self.is_quantized() {
            return self.measure_exact(&target.components, self.row(&self.components, node), node);
        }
        let product = dot(&target.codes, self.row(&self.codes, node), |code| code);
        self.measure_quantized(target.factors, self.factors[node as usize], product, node)
    }

    /// Like [`VectorSet::measure`], for the output of [`VectorSet::encode_vector`].
    #[inline(always)]
    pub(super) fn measure_encoded(
        &self,
        target: &mut Target,
        vector: &[u8],
        node: u32,
    ) -> Result<Neighbor, CodecError> {
        if !self.is_quantized() {
            let (components, _) = vector.as_chunks();
            target.decoded.clear();
            target.decoded.extend(components.iter().map(|bytes| f32::from_le_bytes(*bytes)));
            return Ok(self.measure_exact(&target.components, &target.decoded, node));
        }
        let mut reader = Reader::new(vector);
        let factors = Factors::read(&mut reader)?;
        let product = dot(&target.codes, reader.rest(), |code| code as i8);
        Ok(self.measure_quantized(target.factors, factors, product, node))
    }

    #[inline]
    fn measure_exact(&self, a: &[f32], b: &[f32], node: u32) -> Neighbor {
        let metric = match self.similarity {
            Similarity::DotProduct => Similarity::DotProduct,
            Similarity::Cosine | Similarity::Euclidean => Similarity::Euclidean,
        };
        Neighbor::new(-metric.score(a, b), node)
    }

    /// Measures two vectors whose codes have the inner product `product`.
    #[inline]
    fn measure_quantized(&self, a: Factors, b: Factors, product: i32, node: u32) -> Neighbor {
        // The terms nearly cancel for close vectors, so they need double precision.
        let a_scale = f64::from(a.scale);
        let b_scale = f64::from(b.scale);
        let dot = a_scale * b_scale * f64::from(product);
        let distance = if self.similarity == Similarity::DotProduct {
            -dot
        } else {
            a_scale * a_scale * f64::from(a.squares) + b_scale * b_scale * f64::from(b.squares)
                - 2.0 * dot
        };
        Neighbor::new(if distance.is_nan() { f32::INFINITY } else { distance as f32 }, node)
    }

    /// Converts a distance to the scale of [`Similarity::score`].
    pub(super) fn score(&self, neighbor: Neighbor) -> f32 {
        match self.similarity {
            Similarity::Cosine => 1.0 - neighbor.distance() / 2.0,
            Similarity::DotProduct | Similarity::Euclidean => -neighbor.distance(),
        }
    }

    /// Returns the number of bytes that [`VectorSet::encode_vector`] appends.
    pub(super) fn vector_bytes(&self) -> usize {
        if self.is_quantized() {
            size_of::<f32>() + size_of::<i32>() + self.dimension
        } else {
            size_of::<f32>() * self.dimension
        }
    }

    /// Appends one vector for a page.
    pub(super) fn encode_vector(&self, node: u32, out: &mut Vec<u8>) {
        if !self.is_quantized() {
            out.extend(self.row(&self.components, node).iter().flat_map(|x| x.to_le_bytes()));
            return;
        }
        let factors = self.factors[node as usize];
        out.put_u32_le(factors.scale.to_bits());
        out.put_u32_le(factors.squares as u32);
        out.extend(self.row(&self.codes, node).iter().map(|code| *code as u8));
    }

    /// Returns whether the representation is final.
    pub(super) fn is_settled(&self) -> bool {
        self.len >= SAMPLE_VECTORS
    }

    fn with_same_representation(&self, similarity: Similarity) -> VectorSet {
        VectorSet {
            reference: self.reference.clone(),
            ..VectorSet::new(self.dimension, similarity)
        }
    }

    /// Like [`VectorSet::encode_vector`], for a vector that is not in the set.
    pub(super) fn encode_new(&self, vector: &[f32], out: &mut Vec<u8>) {
        let mut set = self.with_same_representation(self.similarity);
        set.push_normalized(&self.normalize(vector));
        set.encode_vector(0, out);
    }

    /// Returns an empty set with this representation, for [`VectorSet::push_mean`]. Clusters are
    /// always Euclidean: by the inner product, the longest centroid would attract every vector.
    pub(super) fn for_centroids(&self) -> VectorSet {
        self.with_same_representation(match self.similarity {
            Similarity::Cosine => Similarity::Cosine,
            Similarity::DotProduct | Similarity::Euclidean => Similarity::Euclidean,
        })
    }

    fn encoded_target(&self, vector: &[u8]) -> Result<Target, CodecError> {
        if !self.is_quantized() {
            let components = vector.as_chunks().0.iter().map(|bytes| f32::from_le_bytes(*bytes));
            return Ok(Target { components: components.collect(), ..Target::default() });
        }
        let mut reader = Reader::new(vector);
        let factors = Factors::read(&mut reader)?;
        let codes = reader.rest().iter().map(|code| i16::from(*code as i8)).collect();
        Ok(Target { codes, factors, ..Target::default() })
    }

    /// Appends the mean of those encoded `vectors` that have a score.
    pub(super) fn push_mean(&mut self, vectors: &[&[u8]]) -> Result<(), CodecError> {
        let mut sums = vec![0.0; self.dimension];
        let mut count = 0.0;
        for vector in vectors {
            let Target { mut components, codes, factors, .. } = self.encoded_target(vector)?;
            let quantized = codes.iter().zip(&self.reference);
            components
                .extend(quantized.map(|(code, base)| base + factors.scale * f32::from(*code)));
            if is_finite(&components) {
                for (sum, component) in sums.iter_mut().zip(components) {
                    *sum += component;
                }
                count += 1.0;
            }
        }
        let mean: Vec<f32> = sums.iter().map(|sum| sum / count).collect();
        self.push_normalized(&self.normalize(&mean));
        Ok(())
    }

    /// Passes the nearest node to `visit` for each of the concatenated encoded `vectors`.
    pub(super) fn assign(
        &self,
        vectors: &[u8],
        mut visit: impl FnMut(Neighbor),
    ) -> Result<(), CodecError> {
        for vector in vectors.chunks(self.vector_bytes()) {
            let target = self.encoded_target(vector)?;
            let nearest = (0..self.len as u32).map(|node| self.measure(&target, node)).min();
            visit(nearest.unwrap_or(Neighbor::new(0.0, 0)));
        }
        Ok(())
    }

    /// Appends what is needed to compare a query with the encoded vectors.
    pub(super) fn encode_representation(&self, out: &mut Vec<u8>) {
        out.put_u8(self.is_quantized().into());
        for component in &self.reference {
            out.put_f32_be(*component);
        }
    }

    /// Returns an empty set that compares vectors like the one whose representation was encoded.
    pub(super) fn decode_representation(
        reader: &mut Reader<'_>,
        dimension: usize,
        similarity: Similarity,
    ) -> Result<VectorSet, CodecError> {
        let reference = match reader.u8()? {
            0 => Vec::new(),
            1 => read_floats(reader, dimension)?,
            _ => return Err(reader.error("vector representation")),
        };
        Ok(VectorSet { reference, ..VectorSet::new(dimension, similarity) })
    }
}

fn read_floats(reader: &mut Reader<'_>, count: usize) -> Result<Vec<f32>, CodecError> {
    let (floats, _) = reader.bytes(count.saturating_mul(size_of::<f32>()))?.as_chunks();
    Ok(floats.iter().map(|float| f32::from_be_bytes(*float)).collect())
}

/// Blocks of 32 compile to full-width `pmaddwd` on SSE2, twice as fast as a plain loop.
#[inline(never)]
fn dot<T: Copy>(a: &[i16], b: &[T], to_code: impl Fn(T) -> i8) -> i32 {
    let sum = |a: &[i16], b: &[T]| {
        let products = a.iter().zip(b).map(|(a, b)| i32::from(*a) * i32::from(to_code(*b)));
        products.fold(0, i32::wrapping_add)
    };
    let (a_blocks, a_tail) = a.as_chunks::<32>();
    let (b_blocks, b_tail) = b.as_chunks::<32>();
    let blocks = a_blocks.iter().zip(b_blocks).map(|(a, b)| sum(a, b));
    blocks.fold(sum(a_tail, b_tail), i32::wrapping_add)
}
