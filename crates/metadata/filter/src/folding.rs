//! The folding of letter case and accents, which makes the spellings of a word equal.

use std::borrow::Cow;

use frostem::Algorithm;
use unicode_normalization::char::{decompose_canonical, is_combining_mark};
use unicode_normalization::{UnicodeNormalization, is_nfc};

/// The differences between words that a text index ignores. The value is part of its encoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Folding {
    /// Letter case, by Unicode's full mapping, which leaves the dot of `İ` as a mark.
    Version1 = 0,
    /// Letter case, and accents in the languages whose Lucene analyzers fold them.
    Accents = 1,
    /// Also whatever distinguishes a Latin letter from its ASCII equivalent.
    Ascii = 2,
}

impl Folding {
    pub(crate) const ALL: [Folding; 3] = [Folding::Version1, Folding::Accents, Folding::Ascii];

    /// Returns a word in lower case and normalization form C, with plain apostrophes.
    pub(crate) fn lowercase(self, word: &str) -> String {
        if word.is_ascii() {
            return word.to_ascii_lowercase();
        }
        let word: String = match self {
            Folding::Version1 => word.to_lowercase().replace('’', "'"),
            Folding::Accents | Folding::Ascii => word.nfc().map(lowercase_letter).collect(),
        };
        if is_nfc(&word) { word } else { word.nfc().collect() }
    }

    /// Folds a word to ASCII if that was asked for.
    pub(crate) fn transliterate(self, word: &str) -> Cow<'_, str> {
        if self != Folding::Ascii || word.is_ascii() {
            return word.into();
        }
        let folded = to_ascii(&word.nfc().collect::<String>());
        if folded.is_empty() { word.into() } else { folded.into() }
    }

    /// Returns whether to remove the accents of `language`. The German and Russian stemmers fold
    /// umlauts and `ё` themselves.
    pub(crate) fn removes_accents(self, language: Algorithm) -> bool {
        use Algorithm::{French, Italian, Portuguese, Spanish};
        self != Folding::Version1 && matches!(language, French | Italian | Portuguese | Spanish)
    }
}

/// Maps one letter to one letter, as Lucene does. A final sigma is the same letter as any other.
fn lowercase_letter(letter: char) -> char {
    match letter {
        '’' => '\'',
        'ς' => 'σ',
        _ => letter.to_lowercase().next().unwrap_or(letter),
    }
}

/// Removes the accents of Latin letters. As in Lucene, the Spanish `ñ` is a letter of its own.
pub(crate) fn without_accents(word: &str, language: Algorithm) -> Cow<'_, str> {
    if word.is_ascii() {
        return word.into();
    }
    let unaccented = |letter: char| {
        let mut base = letter;
        decompose_canonical(letter, |part| {
            if !is_combining_mark(part) {
                base = part;
            }
        });
        let is_kept =
            !base.is_ascii_alphabetic() || letter == 'ñ' && language == Algorithm::Spanish;
        if is_kept { letter } else { base }
    };
    word.chars().map(unaccented).collect::<String>().into()
}

/// Respells the ending of a word without accents, if the stemmer knows it only with them.
///
/// Accents are removed before stemming, since a stemmer may cut the two spellings of a word in
/// different places. It would then no longer join inflections such as `informação` and `informações`.
pub(crate) fn with_accented_ending(word: &str, language: Algorithm) -> Cow<'_, str> {
    #[rustfmt::skip]
    let endings: &[(&str, &str)] = match language {
        Algorithm::French => &[
            ("ee", "ée"), ("ees", "ées"), ("ite", "ité"), ("ites", "ités"), ("iere", "ière"),
            ("ieres", "ières"), ("ierement", "ièrement"),
        ],
        Algorithm::Portuguese => &[
            ("cao", "ção"), ("coes", "ção"), ("oes", "ão"), ("aes", "ão"), ("ao", "ão"), ("aos", "ão"),
            ("avel", "ável"), ("aveis", "ável"), ("ivel", "ível"), ("iveis", "ível"),
            ("encia", "ência"), ("encias", "ência"), ("ancia", "ância"), ("ancias", "ância"),
        ],
        Algorithm::Spanish => &[
            ("cion", "ción"), ("ia", "ía"), ("ias", "ías"), ("ian", "ían"), ("iamos", "íamos"),
            ("abamos", "ábamos"), ("ais", "áis"), ("eis", "éis"),
        ],
        _ => &[],
    };
    for (plain, accented) in endings {
        if let Some(stem) = word.strip_suffix(plain).filter(|stem| !stem.is_empty()) {
            return [stem, accented].concat().into();
        }
    }
    word.into()
}

/// Replaces each character that has an [ASCII equivalent](ascii_equivalent).
pub(crate) fn to_ascii(text: &str) -> String {
    let mut folded = String::with_capacity(text.len());
    for character in text.chars() {
        match ascii_equivalent(character) {
            Some(equivalent) => folded.push_str(equivalent),
            None => folded.push(character),
        }
    }
    folded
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
