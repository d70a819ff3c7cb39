//! The text analysis that the options of an index configure.

use helenus_filter::{Analyzer, Folding, WordAnalyzer};

use super::{Index, IndexClass};

/// The [`Index::analyzer_version`] that has [`Folding::Accents`].
const ANALYZER_VERSION: u8 = 2;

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
        Some(analyzer.with_folding(folding))
    }

    /// Gives a text index the latest version of its analyzer, which changes its id and so rebuilds it.
    /// Returns whether it had another. The cluster must be at feature level 5.
    pub fn upgrade_analyzer(&mut self) -> bool {
        let latest = self.word_analyzer().map(|_| ANALYZER_VERSION);
        std::mem::replace(&mut self.analyzer_version, latest) != latest
    }

    pub(super) fn analyzer(&self) -> Analyzer {
        let flag = |name: &str| self.flag(name).unwrap_or(false);
        let ignores_case = self.flag("case_sensitive") == Some(false);
        let class = self.options.get("analyzer_class");
        let class = class.filter(|_| self.flag("analyzed") != Some(false));
        match (self.class, class.and_then(|class| class.rsplit('.').next())) {
            (IndexClass::Sai, _) => Analyzer {
                lowercase: ignores_case,
                normalize: flag("normalize"),
                fold_to_ascii: flag(Index::ASCII_OPTION),
                words: self.word_analyzer(),
                ..Analyzer::default()
            },
            (IndexClass::Sasi, Some("NonTokenizingAnalyzer")) => Analyzer {
                lowercase: ignores_case || flag("normalize_lowercase"),
                uppercase: !ignores_case && flag("normalize_uppercase"),
                normalize: true,
                ..Analyzer::default()
            },
            (IndexClass::Sasi, Some("DelimiterAnalyzer")) => {
                let delimiter = self.options.get("delimiter").and_then(|text| text.chars().next());
                Analyzer { delimiter: delimiter.or(Some(',')), ..Analyzer::default() }
            }
            _ => Analyzer::default(),
        }
    }
}
