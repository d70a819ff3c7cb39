//! Flattens YAML. It reads the parser's events, because Cassandra accepts repeated keys.

use std::collections::BTreeMap;

use saphyr_parser::{Event, Parser, ScanError};

/// The keys that lead to a scalar, and its text. Sequences and merges (`<<`) add no key.
pub(super) type Scalar = (Vec<String>, String);

/// Returns the scalars of all documents in `text`.
pub(super) fn scalars(text: &str) -> Result<Vec<Scalar>, ScanError> {
    let events = Parser::new_from_str(text).map(|result| result.map(|(event, _)| event));
    let events: Vec<Event<'_>> = events.collect::<Result<_, _>>()?;
    let mut reader = Reader { events: events.into_iter(), anchors: BTreeMap::new() };
    Ok(reader.sequence())
}

struct Reader<'a> {
    events: std::vec::IntoIter<Event<'a>>,
    anchors: BTreeMap<usize, Vec<Scalar>>,
}

impl Reader<'_> {
    /// Returns the scalars of the next node, or `None` at the end of its parent.
    fn node(&mut self) -> Option<Vec<Scalar>> {
        let (anchor, scalars) = match self.events.next()? {
            Event::Scalar(text, _, anchor, _) => (anchor, vec![(Vec::new(), text.into_owned())]),
            Event::SequenceStart(anchor, _) => (anchor, self.sequence()),
            Event::MappingStart(anchor, _) => (anchor, self.mapping()),
            Event::Alias(anchor) => {
                return Some(self.anchors.get(&anchor).cloned().unwrap_or_default());
            }
            Event::SequenceEnd | Event::MappingEnd => return None,
            _ => return Some(Vec::new()),
        };
        self.anchors.insert(anchor, scalars.clone());
        Some(scalars)
    }

    fn sequence(&mut self) -> Vec<Scalar> {
        std::iter::from_fn(|| self.node()).flatten().collect()
    }

    fn mapping(&mut self) -> Vec<Scalar> {
        let mut scalars = Vec::new();
        while let Some(key) = self.node() {
            let key: String = key.into_iter().map(|(_, text)| text).collect();
            for (mut path, text) in self.node().unwrap_or_default() {
                if key != "<<" {
                    path.insert(0, key.clone());
                }
                scalars.push((path, text));
            }
        }
        scalars
    }
}
