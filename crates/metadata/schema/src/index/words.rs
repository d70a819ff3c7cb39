//! The analyzers of text indexes, which split a text into words and reduce each to a term.

use std::borrow::Cow;

use frostem::{Algorithm, Stemmer};
use unicode_normalization::{UnicodeNormalization, is_nfc};
use unicode_segmentation::UnicodeSegmentation;

/// Part of the id of every text index. Increment it when the terms of a text change, which a new
/// version of `frostem` may do, so that existing index files are rebuilt.
const VERSION: u8 = 1;
/// Longer words are not stemmed.
const STEMMED_BYTES_MAX: usize = 64;

/// How a text index analyzes texts and queries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WordAnalyzer {
    /// The words of Unicode's annex 29, in lower case. Astra calls this `standard`.
    Words,
    /// Like `Words`, without English stop words.
    Standard,
    /// Runs of letters and digits, in lower case.
    Simple,
    /// Runs of anything but white space, unchanged.
    Whitespace,
    /// Like `Words`, with the Snowball stemmer of a language. English also drops its stop words.
    Stemming(Algorithm),
}

/// The analyzers by name. Each one's index is its encoded tag.
const ANALYZERS: [(&str, WordAnalyzer); 11] = [
    ("", WordAnalyzer::Words),
    ("standard", WordAnalyzer::Standard),
    ("simple", WordAnalyzer::Simple),
    ("whitespace", WordAnalyzer::Whitespace),
    ("english", WordAnalyzer::Stemming(Algorithm::English)),
    ("german", WordAnalyzer::Stemming(Algorithm::German)),
    ("french", WordAnalyzer::Stemming(Algorithm::French)),
    ("spanish", WordAnalyzer::Stemming(Algorithm::Spanish)),
    ("italian", WordAnalyzer::Stemming(Algorithm::Italian)),
    ("portuguese", WordAnalyzer::Stemming(Algorithm::Portuguese)),
    ("russian", WordAnalyzer::Stemming(Algorithm::Russian)),
];

impl WordAnalyzer {
    /// Returns the names that an index may choose from.
    pub fn names() -> impl Iterator<Item = &'static str> {
        ANALYZERS.into_iter().skip(1).map(|(name, _)| name)
    }

    /// Looks up an analyzer by its name, in any case.
    pub fn named(name: &str) -> Option<WordAnalyzer> {
        let mut named = ANALYZERS.into_iter().skip(1);
        named.find(|(other, _)| other.eq_ignore_ascii_case(name)).map(|(_, analyzer)| analyzer)
    }

    pub(super) fn tag(self) -> u8 {
        ANALYZERS.iter().position(|(_, other)| *other == self).unwrap_or(0) as u8
    }

    pub(super) fn from_tag(tag: u8) -> Option<WordAnalyzer> {
        ANALYZERS.get(usize::from(tag)).map(|(_, analyzer)| *analyzer)
    }

    /// Returns what determines the terms, apart from the analyzer's name.
    pub(super) fn version() -> [u8; 3] {
        let (major, minor, _) = unicode_segmentation::UNICODE_VERSION;
        [VERSION, major as u8, minor as u8]
    }

    /// Passes the term of each word to `visit`, or `None` for a stop word, until it returns `true`.
    /// Returns whether it has.
    ///
    /// A caller that looks for certain terms saves the stemming of most others with `may_begin`: a
    /// term need not be right if that rejects its first byte.
    #[inline]
    pub(super) fn any_word(
        self,
        text: &str,
        may_begin: impl Fn(u8) -> bool,
        mut visit: impl FnMut(Option<&str>) -> bool,
    ) -> bool {
        let stemmer = match self {
            WordAnalyzer::Stemming(language) => Some(Stemmer::new(language)),
            _ => None,
        };
        let has_stop_words =
            matches!(self, WordAnalyzer::Standard | WordAnalyzer::Stemming(Algorithm::English));
        let mut visit_word = |word: &str| {
            let is_plain = word.bytes().all(|byte| byte.is_ascii_lowercase());
            let word = if is_plain { Cow::Borrowed(word) } else { Cow::Owned(fold(word)) };
            if has_stop_words && is_stop_word(&word) {
                return visit(None);
            }
            // No stemmer changes the first of plain letters. An elision or an accent may.
            let is_stemmed = |_: &&Stemmer| {
                word.len() <= STEMMED_BYTES_MAX
                    && (!is_plain || word.bytes().take(1).any(&may_begin))
            };
            let stem = stemmer.as_ref().filter(is_stemmed).map(|stemmer| stemmer.stem(&word));
            visit(Some(stem.as_deref().filter(|stem| !stem.is_empty()).unwrap_or(&word)))
        };
        match self {
            WordAnalyzer::Whitespace => text.split_whitespace().any(|word| visit(Some(word))),
            WordAnalyzer::Simple => {
                let mut runs = text.split(|character: char| !character.is_alphanumeric());
                runs.any(|run| !run.is_empty() && visit_word(run))
            }
            _ => text.unicode_words().any(visit_word),
        }
    }
}

/// Returns a word in lower case and normalization form C, with plain apostrophes.
fn fold(word: &str) -> String {
    if word.is_ascii() {
        return word.to_ascii_lowercase();
    }
    let word = word.to_lowercase().replace('’', "'");
    if is_nfc(&word) { word } else { word.nfc().collect() }
}

/// Tests for the English stop words of Lucene, tantivy and ScyllaDB.
#[rustfmt::skip]
fn is_stop_word(word: &str) -> bool {
    matches!(
        word,
        "a" | "an" | "and" | "are" | "as" | "at" | "be" | "but" | "by" | "for" | "if" | "in"
            | "into" | "is" | "it" | "no" | "not" | "of" | "on" | "or" | "such" | "that" | "the"
            | "their" | "then" | "there" | "these" | "they" | "this" | "to" | "was" | "will"
            | "with"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn terms(analyzer: WordAnalyzer, text: &str) -> String {
        let mut terms = Vec::new();
        analyzer.any_word(
            text,
            |_| true,
            |term| {
                terms.push(term.unwrap_or("_").to_owned());
                false
            },
        );
        terms.join(" ")
    }

    /// If this fails after an update of a dependency, increment [`VERSION`].
    #[test]
    fn terms_are_those_of_this_version() {
        let mixed = "The Dog’s e-mails, 3.14 CAFE\u{301}S";
        for (name, text, expected) in [
            ("standard", mixed, "_ dog's e mails 3.14 cafés"),
            ("simple", mixed, "the dog s e mails 3 14 cafe s"),
            ("whitespace", "The Dog,\tand  cat", "The Dog, and cat"),
            ("english", "The Dog’s generously dying skies", "_ dog generous die sky"),
            ("german", "Die Häuser übersetzten", "die haus ubersetzt"),
            ("french", "L'homme continuellement", "homm continuel"),
            ("spanish", "Los niños corriendo", "los niñ corr"),
            ("italian", "Abbandonati gatti", "abbandon gatt"),
            ("portuguese", "Bibliotecas quilométricas", "bibliotec quilométr"),
            ("russian", "Важнейшими книгами", "важн книг"),
        ] {
            assert_eq!(terms(WordAnalyzer::named(name).unwrap(), text), expected, "{name}");
        }
    }

    #[test]
    fn stemming_keeps_the_first_of_plain_letters() {
        let letters = || ('a'..='z').map(String::from).chain([String::new()]);
        let endings = ["", "ying", "ies", "ement", "ungen", "iendo", "mente"];
        for (_, analyzer) in ANALYZERS {
            for first in 'a'..='z' {
                for (second, ending) in letters().flat_map(|l| endings.map(|e| (l.clone(), e))) {
                    let term = terms(analyzer, &format!("{first}{second}{ending}"));
                    assert!(term == "_" || term.starts_with(first), "{analyzer:?} {term}");
                }
            }
        }
    }
}
