//! Finds the key that a user probably meant.

/// Below this similarity, a suggestion is more likely to confuse than to help.
const SIMILARITY_MIN: f64 = 0.75;

/// Returns the key that is most similar to `text`, if any is similar.
pub fn nearest<'a>(text: &str, keys: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let text = text.to_ascii_lowercase();
    let scored = keys.into_iter().map(|key| (strsim::jaro_winkler(&text, key), key));
    scored.filter(|(score, _)| *score >= SIMILARITY_MIN).max_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, key)| key)
}
