//! Text analysis, which maps a text value to the terms that are indexed and compared.

use std::borrow::Cow;

use helenus_platform::codec::{CodecError, Put, Reader};
use unicode_normalization::{UnicodeNormalization, is_nfc};

use crate::folding::to_ascii;
use crate::words::WordAnalyzer;

/// The transformations that an index applies to stored text and to query operands.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Analyzer {
    /// Whether to convert to lower case.
    pub lowercase: bool,
    /// Whether to convert to upper case.
    pub uppercase: bool,
    /// Whether to apply Unicode normalization form C.
    pub normalize: bool,
    /// Whether to replace Latin letters and punctuation by their ASCII equivalents.
    pub fold_to_ascii: bool,
    /// Splits the text into tokens. Excludes the other transformations.
    pub delimiter: Option<char>,
    /// That of a text index. Takes the place of the other transformations.
    pub words: Option<WordAnalyzer>,
}

impl Analyzer {
    /// Returns whether every value is its own only term.
    pub(crate) fn is_identity(&self) -> bool {
        *self == Analyzer::default()
    }

    /// Returns whether a value may have several terms.
    pub fn is_tokenizing(&self) -> bool {
        self.delimiter.is_some() || self.words.is_some()
    }

    /// Returns whether `visit` accepts a term of `value`, stopping at the first that it does.
    #[inline]
    pub(crate) fn any_term(&self, value: &[u8], mut visit: impl FnMut(&[u8]) -> bool) -> bool {
        if self.is_identity() {
            return visit(value);
        }
        let Ok(text) = str::from_utf8(value) else { return visit(value) };
        if let Some(words) = self.words {
            let visit = |term: Option<&str>| term.is_some_and(|term| visit(term.as_bytes()));
            return words.any_word(text, |_| true, visit);
        }
        match self.delimiter {
            Some(delimiter) => {
                text.split(delimiter).any(|token| !token.is_empty() && visit(token.as_bytes()))
            }
            None => visit(self.transform(text).as_bytes()),
        }
    }

    fn transform<'a>(&self, text: &'a str) -> Cow<'a, str> {
        let is_ascii = text.is_ascii();
        let mut text = Cow::Borrowed(text);
        if self.lowercase && (!is_ascii || text.bytes().any(|byte| byte.is_ascii_uppercase())) {
            text = text.to_lowercase().into();
        }
        if self.uppercase {
            text = text.to_uppercase().into();
        }
        if self.normalize && !is_ascii && !is_nfc(&text) {
            text = text.nfc().collect();
        }
        if self.fold_to_ascii && !is_ascii {
            text = to_ascii(&text).into();
        }
        text
    }

    /// Appends a flags byte and the delimiter's code point plus one, or zero, as a varint.
    /// The fifth flag announces a byte with the tag of a [`WordAnalyzer`].
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let has_words = self.words.is_some();
        let flags = [self.lowercase, self.uppercase, self.normalize, self.fold_to_ascii, has_words];
        out.put_u8(flags.iter().rfold(0, |bits, flag| bits << 1 | u8::from(*flag)));
        out.put_varint(self.delimiter.map_or(0, |delimiter| u64::from(delimiter) + 1));
        out.extend(self.words.map(WordAnalyzer::tag));
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Analyzer, CodecError> {
        let flags = reader.u8()?;
        let [lowercase, uppercase, normalize, fold_to_ascii, has_words] =
            [1, 2, 4, 8, 16].map(|bit| flags & bit != 0);
        let delimiter = reader.varint()?.checked_sub(1).map(|code| {
            u32::try_from(code).ok().and_then(char::from_u32).ok_or(reader.error("a delimiter"))
        });
        let delimiter = delimiter.transpose()?;
        let mut words = None;
        if has_words {
            words = Some(WordAnalyzer::from_tag(reader.u8()?).ok_or(reader.error("an analyzer"))?);
        }
        Ok(Analyzer { lowercase, uppercase, normalize, fold_to_ascii, delimiter, words })
    }
}
