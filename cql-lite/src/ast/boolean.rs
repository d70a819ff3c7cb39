//! Trees of `AND` and `OR`.

use std::convert::Infallible;

/// Tests of type `T`, combined by `AND` and `OR`.
///
/// There is no `NOT`, so replacing a test by a weaker one can only weaken the expression.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BooleanExpression<T> {
    /// One test.
    Leaf(T),
    /// Holds if every operand does.
    And(Vec<Self>),
    /// Holds if any operand does.
    Or(Vec<Self>),
}

impl<T> BooleanExpression<T> {
    /// Returns the conjunction of `operands`, without redundant nesting.
    pub fn all(operands: impl IntoIterator<Item = Self>) -> Self {
        let mut flat = Vec::new();
        for operand in operands {
            match operand {
                Self::And(nested) => flat.extend(nested),
                other => flat.push(other),
            }
        }
        <[Self; 1]>::try_from(flat).map_or_else(Self::And, |[only]| only)
    }

    /// Returns the disjunction of `operands`, without redundant nesting.
    pub fn any(operands: impl IntoIterator<Item = Self>) -> Self {
        let mut flat = Vec::new();
        for operand in operands {
            match operand {
                Self::Or(nested) => flat.extend(nested),
                other => flat.push(other),
            }
        }
        <[Self; 1]>::try_from(flat).map_or_else(Self::Or, |[only]| only)
    }

    /// Returns the tests from left to right.
    pub fn leaves(&self) -> impl Iterator<Item = &T> {
        let mut pending = vec![self];
        std::iter::from_fn(move || {
            loop {
                match pending.pop()? {
                    Self::Leaf(leaf) => return Some(leaf),
                    Self::And(operands) | Self::Or(operands) => {
                        pending.extend(operands.iter().rev())
                    }
                }
            }
        })
    }

    /// Replaces each test by the result of `convert`.
    pub fn map<U>(&self, convert: impl Fn(&T) -> U) -> BooleanExpression<U> {
        let Ok(mapped) = self.try_flat_map::<U, Infallible>(&mut |leaf| Ok(vec![convert(leaf)]));
        mapped
    }

    /// Replaces each test, from left to right, by the conjunction of those that `convert` returns.
    ///
    /// # Errors
    ///
    /// Returns the first error of `convert`.
    pub fn try_flat_map<'a, U, E>(
        &'a self,
        convert: &mut impl FnMut(&'a T) -> Result<Vec<U>, E>,
    ) -> Result<BooleanExpression<U>, E> {
        let mut convert_all = |operands: &'a [Self]| -> Result<Vec<_>, E> {
            operands.iter().map(|operand| operand.try_flat_map(convert)).collect()
        };
        Ok(match self {
            Self::And(operands) => BooleanExpression::all(convert_all(operands)?),
            Self::Or(operands) => BooleanExpression::any(convert_all(operands)?),
            Self::Leaf(leaf) => {
                BooleanExpression::all(convert(leaf)?.into_iter().map(BooleanExpression::Leaf))
            }
        })
    }

    /// Evaluates the tests from left to right, until the result is known.
    ///
    /// # Errors
    ///
    /// Returns the first error of `test`.
    pub fn evaluate<E>(&self, test: &mut impl FnMut(&T) -> Result<bool, E>) -> Result<bool, E> {
        let (operands, decisive_result) = match self {
            Self::Leaf(leaf) => return test(leaf),
            Self::And(operands) => (operands, false),
            Self::Or(operands) => (operands, true),
        };
        for operand in operands {
            if operand.evaluate(test)? == decisive_result {
                return Ok(decisive_result);
            }
        }
        Ok(!decisive_result)
    }
}
