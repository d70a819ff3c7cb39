//! Text analysis, which maps a text value to the terms that are indexed and compared.

use std::borrow::Cow;

use helenus_platform::codec::{CodecError, Put, Reader};
use unicode_normalization::{UnicodeNormalization, is_nfc};

use super::words::WordAnalyzer;
use super::{Index, IndexClass};

/// The transformations that an index applies to stored text and to query operands.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Analyzer {
    lowercase: bool,
    uppercase: bool,
    /// Whether to apply Unicode normalization form C.
    normalize: bool,
    /// Whether to replace Latin letters and punctuation by their ASCII equivalents.
    fold_to_ascii: bool,
    /// Splits the text into tokens. Excludes the other transformations.
    delimiter: Option<char>,
    /// That of a text index. Excludes the other transformations.
    pub(super) words: Option<WordAnalyzer>,
}

impl Index {
    /// Returns whether this is ScyllaDB's `fulltext_index`.
    pub fn is_fulltext(&self) -> bool {
        let class = self.options.get(Index::CLASS_OPTION);
        class.is_some_and(|class| class.eq_ignore_ascii_case(Index::FULLTEXT_CLASS))
    }

    /// Returns the analyzer if this is a text index with a valid one.
    pub fn word_analyzer(&self) -> Option<WordAnalyzer> {
        if self.is_fulltext() {
            let name = self.options.get(Index::ANALYZER_OPTION);
            return name.map_or(Some(WordAnalyzer::Standard), |name| WordAnalyzer::named(name));
        }
        let name = self.options.get(Index::INDEX_ANALYZER_OPTION);
        let analyzer = WordAnalyzer::named(name.filter(|_| self.class == IndexClass::Sai)?)?;
        Some(if analyzer == WordAnalyzer::Standard { WordAnalyzer::Words } else { analyzer })
    }
}

impl Analyzer {
    /// Returns the analyzer that the options of `index` configure.
    pub(super) fn of(index: &Index) -> Analyzer {
        let flag = |name: &str| index.flag(name).unwrap_or(false);
        let ignores_case = index.flag("case_sensitive") == Some(false);
        let class = index.options.get("analyzer_class");
        let class = class.filter(|_| index.flag("analyzed") != Some(false));
        match (index.class, class.and_then(|class| class.rsplit('.').next())) {
            (IndexClass::Sai, _) => Analyzer {
                lowercase: ignores_case,
                normalize: flag("normalize"),
                fold_to_ascii: flag("ascii"),
                words: index.word_analyzer(),
                ..Analyzer::default()
            },
            (IndexClass::Sasi, Some("NonTokenizingAnalyzer")) => Analyzer {
                lowercase: ignores_case || flag("normalize_lowercase"),
                uppercase: !ignores_case && flag("normalize_uppercase"),
                normalize: true,
                ..Analyzer::default()
            },
            (IndexClass::Sasi, Some("DelimiterAnalyzer")) => {
                let delimiter = index.options.get("delimiter").and_then(|text| text.chars().next());
                Analyzer { delimiter: delimiter.or(Some(',')), ..Analyzer::default() }
            }
            _ => Analyzer::default(),
        }
    }

    /// Returns whether every value is its own only term.
    pub(super) fn is_identity(&self) -> bool {
        *self == Analyzer::default()
    }

    /// Returns whether a value may have several terms.
    pub(super) fn is_tokenizing(&self) -> bool {
        self.delimiter.is_some() || self.words.is_some()
    }

    /// Returns whether `visit` accepts a term of `value`, stopping at the first that it does.
    #[inline]
    pub(super) fn any_term(&self, value: &[u8], mut visit: impl FnMut(&[u8]) -> bool) -> bool {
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
            let mut folded = String::with_capacity(text.len());
            for character in text.chars() {
                match ascii_equivalent(character) {
                    Some(equivalent) => folded.push_str(equivalent),
                    None => folded.push(character),
                }
            }
            text = folded.into();
        }
        text
    }

    /// Appends a flags byte and the delimiter's code point plus one, or zero, as a varint.
    /// The fifth flag announces a byte with the tag of a [`WordAnalyzer`].
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let has_words = self.words.is_some();
        let flags = [self.lowercase, self.uppercase, self.normalize, self.fold_to_ascii, has_words];
        out.put_u8(flags.iter().rfold(0, |bits, flag| bits << 1 | u8::from(*flag)));
        out.put_varint(self.delimiter.map_or(0, |delimiter| u64::from(delimiter) + 1));
        out.extend(self.words.map(WordAnalyzer::tag));
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Analyzer, CodecError> {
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

/// Folds Latin letters, digits, quotes and dashes. Other scripts are not transliterated.
fn ascii_equivalent(character: char) -> Option<&'static str> {
    match u32::from(character) {
        0xd7 | 0xf7 => None,
        0xab | 0xbb => Some("\""),
        0x2010..=0x2014 => Some("-"),
        0xb2
        | 0xb3
        | 0xb9
        | 0xc0..=0x2af
        | 0x1d00..=0x1d9a
        | 0x1e00..=0x1eff
        | 0x2018..=0x201e
        | 0x2070..=0x208e
        | 0x2460..=0x24ff
        | 0x2c60..=0x2c7f
        | 0xa728..=0xa7ff
        | 0xfb00..=0xfb06
        | 0xff01..=0xff5e => deunicode::deunicode_char(character),
        _ => None,
    }
}
