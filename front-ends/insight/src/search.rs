//! Finds models, datasets and runs by the meaning of their cards, or by their words.
//!
//! Invariants: only cards that the asker can see are ranked, or sent to an endpoint. No result has
//! the text of a README.

mod vectors;

use std::path::PathBuf;

use rusqlite::Connection;
use serde_json::{Value, json};

use self::vectors::VectorCache;
use crate::endpoint::ModelEndpoint;
use crate::error::{InsightError, Result, failed};
use crate::job::{RowCount, SqlQuery};
use crate::limits::{CARD_BYTES_MAX, CARDS_MAX, CARDS_PER_REQUEST};
use crate::runner::{AnswerPart, QueryAnswer, QueryRunner};
use crate::text;

/// Words that say nothing about what is wanted.
const FILLERS: [&str; 14] =
    ["a", "an", "and", "by", "for", "from", "in", "of", "on", "or", "that", "the", "to", "with"];
const WORDS_MAX: usize = 64;
/// Its vector shows whether an endpoint still has the same model.
const PROBE: &str = "A dataset of photographs, and a model that translates speech.";

/// How cards are ranked.
pub struct CardSearch {
    /// Without one, by words.
    pub endpoint: Option<ModelEndpoint>,
    /// The file in which vectors are kept from one search to the next.
    pub cache: Option<PathBuf>,
}

struct SearchedCard {
    /// The path, the kind and the summary.
    shown: Vec<Value>,
    words: String,
}

impl CardSearch {
    /// The best `limit` cards, with their scores. `on_progress` gets the cards that still need a
    /// vector.
    pub async fn find(
        &self,
        runner: &QueryRunner,
        question: &str,
        limit: usize,
        on_progress: impl FnMut(usize),
    ) -> Result<QueryAnswer> {
        if !question.contains(char::is_alphanumeric) {
            return Err(InsightError::Statement("there is no word to search for; say what you want".into()));
        }
        let cards = read_cards(runner).await?;
        let mut scores = match &self.endpoint {
            Some(endpoint) if !cards.is_empty() => self.by_meaning(endpoint, &cards, question, on_progress).await?,
            _ => by_words(&cards, question).map_err(failed)?,
        };
        scores.sort_by(|a, b| b.1.total_cmp(&a.1).then_with(|| cards[a.0].words.cmp(&cards[b.0].words)));
        let row =
            |(at, score): &(usize, f64)| [&[json!((score * 1000.0).round() / 1000.0)], &cards[*at].shown[..]].concat();
        Ok(QueryAnswer {
            columns: ["score", "path", "kind", "summary"].map(String::from).into(),
            rows: scores.iter().take(limit).map(row).collect(),
            total: RowCount { rows: scores.len() as u64, is_exact: true, is_over_limit: false },
        })
    }

    async fn by_meaning(
        &self,
        endpoint: &ModelEndpoint,
        cards: &[SearchedCard],
        question: &str,
        mut on_progress: impl FnMut(usize),
    ) -> Result<Vec<(usize, f64)>> {
        let first = endpoint.embed(&[question, PROBE]).await?;
        let mut cache = VectorCache::open(self.cache.as_deref(), &first[1]).map_err(failed)?;
        let mut scores = Vec::new();
        let mut missing = Vec::new();
        for (at, card) in cards.iter().enumerate() {
            match cache.find(&card.words) {
                Some(vector) => scores.push((at, vectors::similarity(&first[0], &vector))),
                None => missing.push(at),
            }
        }
        let mut left = missing.len();
        for batch in missing.chunks(CARDS_PER_REQUEST) {
            on_progress(left);
            let texts: Vec<&str> = batch.iter().map(|at| cards[*at].words.as_str()).collect();
            let found = cache.add(&texts, &endpoint.embed(&texts).await?);
            scores.extend(batch.iter().zip(found).map(|(at, vector)| (*at, vectors::similarity(&first[0], &vector))));
            left -= batch.len();
        }
        Ok(scores)
    }
}

async fn read_cards(runner: &QueryRunner) -> Result<Vec<SearchedCard>> {
    let query = SqlQuery { sql: "SELECT path, kind, summary, text FROM cards".into(), ..SqlQuery::default() };
    let mut cards = Vec::new();
    let take = |part| {
        if let AnswerPart::Row(mut shown) = part {
            let words_of = |at: usize| shown[at].as_str().unwrap_or_default();
            // The hash of a revision in Hugging Face's cache would only be noise.
            let names = words_of(0).split(['/', '_', '-']).filter(|name| (1..32).contains(&name.len()));
            let words = format!("{}. {}. {}", names.collect::<Vec<_>>().join(" "), words_of(2), words_of(3));
            shown.truncate(3);
            cards.push(SearchedCard { shown, words: text::shorten(&words, CARD_BYTES_MAX) });
        }
        cards.len() <= CARDS_MAX
    };
    runner.stream(&query, take).await?;
    if cards.len() > CARDS_MAX {
        return Err(failed(format!("there are more than {CARDS_MAX} things to search; give a smaller directory")));
    }
    Ok(cards)
}

/// BM25 over the stems of English words.
fn by_words(cards: &[SearchedCard], question: &str) -> rusqlite::Result<Vec<(usize, f64)>> {
    let index = Connection::open_in_memory()?;
    index.execute_batch("CREATE VIRTUAL TABLE cards USING fts5(words, content = '', tokenize = porter); BEGIN")?;
    let mut insert = index.prepare("INSERT INTO cards(rowid, words) VALUES (?, ?)")?;
    for (at, card) in (0_i64..).zip(cards) {
        insert.execute((at, apart(&card.words)))?;
    }
    let question = apart(question);
    let words = question.split(|letter: char| !letter.is_alphanumeric()).filter(|word| !word.is_empty());
    let words = words.filter(|word| !FILLERS.contains(&word.to_lowercase().as_str())).take(WORDS_MAX);
    let wanted: Vec<String> = words.map(|word| format!("\"{word}\"")).chain(["\"\"".into()]).collect();
    let mut search = index.prepare("SELECT rowid, -bm25(cards) FROM cards WHERE cards MATCH ?")?;
    let found = search.query_map([wanted.join(" OR ")], |row| Ok((row.get::<_, i64>(0)? as usize, row.get(1)?)))?;
    found.collect()
}

/// Puts spaces into `WhisperForGeneration`, and around the letters of scripts that have none.
fn apart(words: &str) -> String {
    let mut spaced = String::with_capacity(words.len());
    let mut before = ' ';
    for letter in words.chars() {
        if (before.is_lowercase() && letter.is_uppercase()) || before.max(letter) >= '\u{2e80}' {
            spaced.push(' ');
        }
        spaced.push(letter);
        before = letter;
    }
    spaced
}
