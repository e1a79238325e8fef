//! The results of many seeds. With a journal, a campaign that was interrupted continues where it was.

use crate::report::Counts;
use crate::run::Outcome;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

/// A line of the journal.
#[derive(Serialize, Deserialize)]
struct Line {
    seed: u64,
    /// The invariant that was broken.
    broken: Option<String>,
    counts: Counts,
}

#[derive(Default)]
pub struct Campaign {
    pub sum: Counts,
    pub done: BTreeSet<u64>,
    pub failed: BTreeSet<u64>,
    journal: Option<File>,
}

impl Campaign {
    /// Counts the seeds in a journal, and appends later ones to it.
    pub fn resume(path: &Path) -> io::Result<Self> {
        let file = File::options().read(true).append(true).create(true).open(path)?;
        let mut campaign = Self::default();
        for line in serde_json::Deserializer::from_reader(io::BufReader::new(&file)).into_iter() {
            campaign.count(&line?);
        }
        Ok(Self { journal: Some(file), ..campaign })
    }

    pub fn record(&mut self, seed: u64, outcome: Outcome) -> io::Result<()> {
        let broken = outcome.result.err().map(|failure| failure.violation.invariant.to_owned());
        let line = Line { seed, broken, counts: outcome.counts };
        self.count(&line);
        let Some(journal) = &mut self.journal else { return Ok(()) };
        // One write, so that an interruption leaves whole lines.
        journal.write_all((serde_json::to_string(&line)? + "\n").as_bytes())
    }

    fn count(&mut self, line: &Line) {
        if self.done.insert(line.seed) {
            self.sum.add(&line.counts);
        }
        if line.broken.is_some() {
            self.failed.insert(line.seed);
        }
    }
}
