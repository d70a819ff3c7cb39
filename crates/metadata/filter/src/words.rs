//! The analyzers of text indexes, which split a text into words and reduce each to a term.

use std::borrow::Cow;

use frostem::{Algorithm, Stemmer};
use unicode_segmentation::UnicodeSegmentation;

use crate::folding::{Folding, with_accented_ending, without_accents};

/// Part of the id of every text index. Increment it when the terms of a text change, which a new
/// version of `frostem` may do, so that existing index files are rebuilt.
const VERSION: u8 = 1;
/// Longer words are not stemmed.
const STEMMED_BYTES_MAX: usize = 64;

/// How a text index analyzes texts and queries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WordAnalyzer {
    pub(crate) kind: Kind,
    pub(crate) folding: Folding,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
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

/// The analyzers by name. Each one's index is the low half of its encoded tag.
const ANALYZERS: [(&str, Kind); 11] = [
    ("", Kind::Words),
    ("standard", Kind::Standard),
    ("simple", Kind::Simple),
    ("whitespace", Kind::Whitespace),
    ("english", Kind::Stemming(Algorithm::English)),
    ("german", Kind::Stemming(Algorithm::German)),
    ("french", Kind::Stemming(Algorithm::French)),
    ("spanish", Kind::Stemming(Algorithm::Spanish)),
    ("italian", Kind::Stemming(Algorithm::Italian)),
    ("portuguese", Kind::Stemming(Algorithm::Portuguese)),
    ("russian", Kind::Stemming(Algorithm::Russian)),
];

impl WordAnalyzer {
    /// Returns this analyzer with another folding of its words.
    pub fn with_folding(self, folding: Folding) -> WordAnalyzer {
        WordAnalyzer { folding, ..self }
    }

    /// Returns the names that an index may choose from.
    pub fn names() -> impl Iterator<Item = &'static str> {
        ANALYZERS.into_iter().skip(1).map(|(name, _)| name)
    }

    /// Looks up the first version of an analyzer by its name, in any case.
    pub fn named(name: &str) -> Option<WordAnalyzer> {
        let mut named = ANALYZERS.into_iter().skip(1);
        let (_, kind) = named.find(|(other, _)| other.eq_ignore_ascii_case(name))?;
        Some(WordAnalyzer { kind, folding: Folding::Version1 })
    }

    /// Returns the analyzer that has the same name in Astra.
    pub fn for_astra(self) -> WordAnalyzer {
        if self.kind == Kind::Standard { WordAnalyzer { kind: Kind::Words, ..self } } else { self }
    }

    /// Returns a byte that has the folding in its high half, which is zero below feature level 5.
    pub(crate) fn tag(self) -> u8 {
        let kind = ANALYZERS.iter().position(|(_, kind)| *kind == self.kind).unwrap_or(0) as u8;
        (self.folding as u8) << 4 | kind
    }

    pub(crate) fn from_tag(tag: u8) -> Option<WordAnalyzer> {
        let (_, kind) = *ANALYZERS.get(usize::from(tag & 0xf))?;
        let folding = *Folding::ALL.get(usize::from(tag >> 4))?;
        Some(WordAnalyzer { kind, folding })
    }

    /// Returns what determines the terms, apart from the analyzer's name.
    pub(crate) fn version() -> [u8; 3] {
        let (major, minor, _) = unicode_segmentation::UNICODE_VERSION;
        [VERSION, major as u8, minor as u8]
    }

    /// Passes the term of each word to `visit`, or `None` for a stop word, until it returns `true`.
    /// Returns whether it has.
    ///
    /// A caller that looks for certain terms saves the stemming of most others with `may_begin`: a
    /// term need not be right if that rejects its first byte.
    #[inline]
    pub(crate) fn any_word(
        self,
        text: &str,
        may_begin: impl Fn(u8) -> bool,
        mut visit: impl FnMut(Option<&str>) -> bool,
    ) -> bool {
        let WordAnalyzer { kind, folding } = self;
        let stemmer = match kind {
            Kind::Stemming(language) => Some((Stemmer::new(language), language)),
            _ => None,
        };
        let has_stop_words = matches!(kind, Kind::Standard | Kind::Stemming(Algorithm::English));
        let mut visit_word = |word: &str| {
            let is_plain = word.bytes().all(|byte| byte.is_ascii_lowercase());
            let word = if is_plain { Cow::Borrowed(word) } else { folding.lowercase(word).into() };
            if has_stop_words && is_stop_word(&word) {
                return visit(None);
            }
            let word = folding.transliterate(&word);
            // No stemmer changes the first of plain letters. An elision or an accent may.
            let is_needed = !is_plain || word.bytes().take(1).any(&may_begin);
            match stemmer.as_ref().filter(|_| is_needed) {
                Some((stemmer, language)) if folding.removes_accents(*language) => {
                    let word = without_accents(&word, *language);
                    let word = with_accented_ending(&word, *language);
                    visit(Some(&*without_accents(&stem(stemmer, &word), *language)))
                }
                Some((stemmer, _)) => visit(Some(&*stem(stemmer, &word))),
                None => visit(Some(&*word)),
            }
        };
        match kind {
            Kind::Whitespace => {
                text.split_whitespace().any(|word| visit(Some(&*folding.transliterate(word))))
            }
            Kind::Simple => {
                let mut runs = text.split(|character: char| !character.is_alphanumeric());
                runs.any(|run| !run.is_empty() && visit_word(run))
            }
            _ => text.unicode_words().any(visit_word),
        }
    }
}

/// Returns the stem of a word, or the word itself if it is too long or has none.
fn stem<'w>(stemmer: &Stemmer, word: &'w str) -> Cow<'w, str> {
    if word.len() > STEMMED_BYTES_MAX {
        return word.into();
    }
    let stem = stemmer.stem(word);
    if stem.is_empty() { word.into() } else { stem }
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

    /// Lucene 9.7 gives the words of each group one term, except where a comment says otherwise.
    #[test]
    fn spellings_and_inflections_have_one_term() {
        for (name, folding, groups) in [
            ("standard", Folding::Accents, "İstanbul istanbul, ΟΔΟΣ οδοσ, café CAFÉ, cafe"),
            ("simple", Folding::Accents, "İstanbul istanbul"),
            ("english", Folding::Accents, "İstanbul istanbul, cafés café, cafes"),
            ("german", Folding::Accents, "Häuser hauser haeuser, Straße strasse, Müller mueller"),
            ("french", Folding::Accents, "Société societe, générale generale, élève eleve"),
            ("french", Folding::Accents, "français francais, château chateau, hôtel hotel"),
            ("portuguese", Folding::Accents, "Manutenção manutencao manutenções, pão pães"),
            ("portuguese", Folding::Accents, "informações informacao, café cafe"),
            ("spanish", Folding::Accents, "canción cancion canciones, pingüino pinguino, año, ano"),
            ("italian", Folding::Accents, "università universita, perché perche"),
            ("russian", Folding::Accents, "ёлка елка"),
            // Lucene keeps the accents of short words, and the final sigma.
            ("french", Folding::Accents, "été ete, chantée chanter chantées, qualité qualités"),
            ("italian", Folding::Accents, "città citta"),
            ("standard", Folding::Accents, "ΟΔΟΣ οδος, I\u{307}zmir izmir"),
            // With its ASCII folding filter.
            ("standard", Folding::Ascii, "Łódź lodz, Straße strasse, cafe\u{301} cafe, мир"),
            ("whitespace", Folding::Ascii, "Crème Creme, creme"),
            ("spanish", Folding::Ascii, "año ano"),
        ] {
            let analyzer = WordAnalyzer { folding, ..WordAnalyzer::named(name).unwrap() };
            assert_eq!(WordAnalyzer::from_tag(analyzer.tag()), Some(analyzer));
            let mut earlier = Vec::new();
            for group in groups.split(", ") {
                let terms = terms(analyzer, group);
                let first = terms.split(' ').next().unwrap().to_owned();
                assert!(terms.split(' ').all(|term| term == first), "{name}: {terms}");
                assert!(!earlier.contains(&first), "{name}: {group} is {first} too");
                earlier.push(first);
            }
        }
    }

    #[test]
    fn stemming_keeps_the_first_of_plain_letters() {
        let letters = || ('a'..='z').map(String::from).chain([String::new()]);
        let endings = ["", "ying", "ies", "ement", "ungen", "iendo", "mente"];
        let analyzers = ANALYZERS.map(|(_, kind)| kind).into_iter().flat_map(|kind| {
            [Folding::Version1, Folding::Accents].map(|folding| WordAnalyzer { kind, folding })
        });
        for analyzer in analyzers {
            for first in 'a'..='z' {
                for (second, ending) in letters().flat_map(|l| endings.map(|e| (l.clone(), e))) {
                    let term = terms(analyzer, &format!("{first}{second}{ending}"));
                    assert!(term == "_" || term.starts_with(first), "{analyzer:?} {term}");
                }
            }
        }
    }
}
