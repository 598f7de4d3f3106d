//! The limits of this crate, each with its reason.

use std::time::Duration;

/// A statement, far longer than any that people write.
pub const SQL_BYTES_MAX: usize = 64 << 10;
/// One value in SQLite, so that no function builds a huge one.
pub const VALUE_BYTES_MAX: usize = 1 << 20;
/// One line between a worker and its parent: a row, or a Parquet footer in base64.
pub const LINE_BYTES_MAX: usize = 24 << 20;
/// Rows beyond an answer are counted up to here. More would only cost time.
pub const COUNTED_ROWS_MAX: u64 = 1_000_000;
/// The rows of an answer for a model, whose context is small.
pub const MODEL_ROWS_MAX: u64 = 200;
/// The JSON text of an answer for a model.
pub const MODEL_ANSWER_BYTES_MAX: usize = 64 << 10;
/// The queries that an MCP server runs at once. Each may take the whole memory limit.
pub const MCP_QUERIES_MAX: usize = 2;
/// A reply of a model's endpoint, which has one statement or a few sentences.
pub const REPLY_BYTES_MAX: usize = 256 << 10;
/// The tokens of a reply, which end a model that repeats itself.
pub const REPLY_TOKENS_MAX: u32 = 2048;
/// The tokens of a reply of a model that thinks first.
pub const THINKING_TOKENS_MAX: u32 = 16_384;
/// The rows that go to a model for a summary. They fit into a context of 4,096 tokens.
pub const SUMMARY_ROWS_BYTES_MAX: usize = 6 << 10;
/// The tries of one request while an endpoint is busy.
pub const BUSY_TRIES_MAX: u32 = 5;
/// Nobody waits for an endpoint that asks for a longer pause.
pub const BUSY_PAUSE_MAX: Duration = Duration::from_secs(60);
/// A model's tries at one question: the first, and two corrections.
pub const MODEL_TRIES_MAX: usize = 3;
/// The requests that a query has under way, enough to hide the network's delay.
pub const REQUESTS_MAX: usize = 16;
/// Pages that are read ahead of SQLite. Each has a few MiB.
pub const PAGES_AHEAD_MAX: usize = 2;
/// The files that are described at once. The work should not be felt.
pub const READERS_MAX: usize = 4;
/// The buffers of the client that reads files.
pub const READ_BUFFER_BYTES: u64 = 64 << 20;
/// A header, footer or pickle. Those of the largest models have a few MiB.
pub const HEADER_BYTES_MAX: u64 = 16 << 20;
/// The header of a GGUF file, which has a whole vocabulary. It is not kept in memory.
pub const GGUF_HEADER_BYTES_MAX: u64 = 128 << 20;
/// The start of a tar or JSON Lines file from which its samples are estimated.
pub const SAMPLED_BYTES: u64 = 4 << 20;
/// The batches of an Arrow file from which its rows are estimated. Each takes one read.
pub const SAMPLED_BATCHES: usize = 64;
/// The checksum covers this much at the start, in the middle and at the end of a file.
pub const CHECKSUM_PART_BYTES: u64 = 64 << 10;
/// Parsing a Parquet footer takes milliseconds.
pub const FOOTER_TIME_MAX: Duration = Duration::from_secs(60);
/// The memory of the worker that parses a footer.
pub const FOOTER_MEMORY_BYTES_MAX: u64 = 512 << 20;
/// How long a mount waits for an asker to take the error that ends its query.
pub const LAST_LINE_TIME_MAX: Duration = Duration::from_secs(5);
/// A chart with more bars cannot be read.
pub const BARS_MAX: usize = 60;
/// A configuration or an index of shards. Those of the largest datasets have a few MiB.
pub const SETTINGS_BYTES_MAX: u64 = 8 << 20;
/// The state of Hugging Face's Trainer, which has a line for each logged step.
pub const TRAINER_STATE_BYTES_MAX: u64 = 64 << 20;
/// The start of a README that is kept. It fits into a note, and says what the thing is.
pub const README_BYTES_MAX: usize = 1200;
/// The text that `peek` gives, the samples in it, and the bytes that it may read for them.
pub const PEEK_BYTES_MAX: usize = 4000;
pub const PEEK_SAMPLES: usize = 3;
pub const PEEK_READ_BYTES_MAX: u64 = 128 << 20;
/// The jobs in the lineage of one path. Each takes a few requests.
pub const LINEAGE_JOBS_MAX: usize = 2048;
/// The cards of one search, which are in memory.
pub const CARDS_MAX: usize = 200_000;
/// The text of a card, which fits into the 512 tokens of a small model.
pub const CARD_BYTES_MAX: usize = 1000;
/// Text Embeddings Inference takes no more texts in one request.
pub const CARDS_PER_REQUEST: usize = 32;
/// A reply with so many vectors of 4,096 numbers.
pub const VECTORS_REPLY_BYTES_MAX: usize = 8 << 20;
/// The vectors in a user's cache: 200 MB with a small model.
pub const KEPT_VECTORS_MAX: i64 = 400_000;
/// The looks of a model before it answers, and the bytes of each. All fit into a small context.
pub const MODEL_LOOKS_MAX: usize = 4;
pub const LOOK_BYTES_MAX: usize = 5 << 10;
