//! Text analysis, which maps a text value to the terms that are indexed and compared.

use std::borrow::Cow;

use helenus_platform::codec::{CodecError, Put, Reader};
use unicode_normalization::{UnicodeNormalization, is_nfc};

use super::folding::{Folding, to_ascii};
use super::words::WordAnalyzer;
use super::{Index, IndexClass};

/// The [`Index::analyzer_version`] that has [`Folding::Accents`].
const ANALYZER_VERSION: u8 = 2;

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
    /// That of a text index. Takes the place of the other transformations.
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
        let analyzer = if self.is_fulltext() {
            WordAnalyzer::named(
                self.options.get(Index::ANALYZER_OPTION).map_or("standard", |name| name),
            )?
        } else {
            let name = self.options.get(Index::INDEX_ANALYZER_OPTION);
            WordAnalyzer::named(name.filter(|_| self.class == IndexClass::Sai)?)?.for_astra()
        };
        let folding = match (self.flag(Index::ASCII_OPTION), self.analyzer_version) {
            (Some(true), _) => Folding::Ascii,
            (_, Some(_)) => Folding::Accents,
            (_, None) => Folding::Version1,
        };
        Some(WordAnalyzer { folding, ..analyzer })
    }

    /// Gives a text index the latest version of its analyzer, which changes its id and so rebuilds it.
    /// Returns whether it had another. The cluster must be at feature level 5.
    pub fn upgrade_analyzer(&mut self) -> bool {
        let latest = self.word_analyzer().map(|_| ANALYZER_VERSION);
        std::mem::replace(&mut self.analyzer_version, latest) != latest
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
                fold_to_ascii: flag(Index::ASCII_OPTION),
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
            text = to_ascii(&text).into();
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
