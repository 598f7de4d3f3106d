//! Keeps the vectors of cards in a file of the user, so that each card is sent once.
//!
//! Invariants: the file has hashes and numbers, but no text. A vector is used only with the model
//! that made it. A file that cannot be used only makes a search slower.

use std::fs::{DirBuilder, OpenOptions};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

use ring::digest::{SHA256, digest};
use rusqlite::Connection;

use crate::limits::KEPT_VECTORS_MAX;

/// The vectors of one model for one text differ a little from one request to the next.
const SAME_MODEL_MIN: f64 = 0.999;
const TABLES: &str = "CREATE TABLE IF NOT EXISTS models(probe BLOB);
    CREATE TABLE IF NOT EXISTS vectors(model INTEGER, hash BLOB, vector BLOB, UNIQUE(model, hash))";

pub(super) struct VectorCache {
    file: Connection,
    model: i64,
}

impl VectorCache {
    /// `probe` is the model's vector of a fixed text.
    pub fn open(path: Option<&Path>, probe: &[f32]) -> rusqlite::Result<VectorCache> {
        let on_disk = |path: &Path| {
            DirBuilder::new().recursive(true).mode(0o700).create(path.parent()?).ok()?;
            OpenOptions::new().create(true).append(true).mode(0o600).open(path).ok()?;
            VectorCache::of_model(Connection::open(path).ok()?, probe).ok()
        };
        path.and_then(on_disk).map_or_else(|| VectorCache::of_model(Connection::open_in_memory()?, probe), Ok)
    }

    fn of_model(file: Connection, probe: &[f32]) -> rusqlite::Result<VectorCache> {
        file.execute_batch(TABLES)?;
        let mut models = file.prepare("SELECT rowid, probe FROM models")?;
        let known: Vec<(i64, Vec<u8>)> =
            models.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?.flatten().collect();
        drop(models);
        let same = known.iter().find(|(_, known)| similarity(probe, known) >= SAME_MODEL_MIN);
        if same.is_none() {
            file.execute("INSERT INTO models VALUES (?)", [to_bytes(probe)])?;
        }
        Ok(VectorCache { model: same.map_or(file.last_insert_rowid(), |(model, _)| *model), file })
    }

    pub fn find(&self, words: &str) -> Option<Vec<u8>> {
        let sql = "SELECT vector FROM vectors WHERE model = ? AND hash = ?";
        self.file.query_row(sql, (self.model, digest(&SHA256, words.as_bytes()).as_ref()), |row| row.get(0)).ok()
    }

    /// Returns the vectors as they are kept.
    pub fn add(&mut self, texts: &[&str], vectors: &[Vec<f32>]) -> Vec<Vec<u8>> {
        let kept: Vec<Vec<u8>> = vectors.iter().map(|vector| to_bytes(vector)).collect();
        let model = self.model;
        let stored = self.file.transaction().and_then(|change| {
            for (words, vector) in texts.iter().zip(&kept) {
                let hash = digest(&SHA256, words.as_bytes());
                change.execute("INSERT OR REPLACE INTO vectors VALUES (?, ?, ?)", (model, hash.as_ref(), vector))?;
            }
            change.execute("DELETE FROM vectors WHERE rowid <= last_insert_rowid() - ?", [KEPT_VECTORS_MAX])?;
            change.commit()
        });
        // A full disk costs the next search its time, and no result.
        stored.ok();
        kept
    }
}

/// One signed byte for each number, which keeps the direction within a thousandth.
fn to_bytes(vector: &[f32]) -> Vec<u8> {
    let largest = vector.iter().fold(f32::MIN_POSITIVE, |largest, number| largest.max(number.abs()));
    vector.iter().map(|number| (number / largest * 127.0).round() as i8 as u8).collect()
}

/// The cosine. 0 for vectors of different lengths.
pub(super) fn similarity(vector: &[f32], kept: &[u8]) -> f64 {
    let one = || vector.iter().map(|number| f64::from(*number));
    let other = || kept.iter().map(|byte| f64::from(*byte as i8));
    let product: f64 = one().zip(other()).map(|(a, b)| a * b).sum();
    let lengths = (one().map(|a| a * a).sum::<f64>() * other().map(|b| b * b).sum::<f64>()).sqrt();
    if vector.len() == kept.len() && lengths > 0.0 { product / lengths } else { 0.0 }
}
