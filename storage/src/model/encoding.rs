//! Encodes keys and positions as byte strings in the types that derive their encoding.

use minicbor::encode::Write;
use minicbor::{Decoder, Encode, Encoder, decode, encode};

use super::Slice;

impl<C> Encode<C> for Slice {
    fn encode<W: Write>(
        &self,
        encoder: &mut Encoder<W>,
        _: &mut C,
    ) -> Result<(), encode::Error<W::Error>> {
        encoder.bytes(self)?.ok()
    }
}

/// Decodes a byte string of at most `MAX` bytes.
pub(super) fn bounded_slice<const MAX: usize>(
    decoder: &mut Decoder<'_>,
    _: &mut impl Sized,
) -> Result<Slice, decode::Error> {
    let position = decoder.position();
    let bytes = decoder.bytes()?;
    if bytes.len() > MAX {
        return Err(decode::Error::message("key is too long").at(position));
    }
    Ok(Slice::copy(bytes))
}
