//! Damages a journal while no process writes to it, and knows what each damage must cause.
//!
//! It knows the files only from their documentation (`crates/journal/src/header_format.rs`, `durable_offset.rs`), so
//! that it does not repeat a mistake of the code. The mark tells it what was durable: data after the mark was never
//! acknowledged.

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

/// A small random generator, with the same numbers for the same seed.
pub struct CorruptionRng(u64);

impl CorruptionRng {
    pub fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x1234_5678)
    }

    /// A number below `sides`.
    pub fn roll(&mut self, sides: u64) -> u64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % sides.max(1)
    }
}

/// What a damage costs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpectedLoss {
    /// Nothing durable is lost.
    Nothing,
    /// Durable frames at the journal's end are lost. Opening the journal reveals it.
    Newest,
    /// Durable frames further back are lost. Reading them reveals it.
    Older,
    /// Durable frames at the end are lost, with the mark that recorded them. Only the source can reveal it.
    Unseen,
}

/// One damage.
#[derive(Debug)]
pub struct CorruptionKind {
    /// One or two words, for counting.
    pub kind: &'static str,
    /// The location, for messages.
    #[expect(dead_code, reason = "a failing test shows it through `Debug`")]
    pub what: String,
    pub loss: ExpectedLoss,
}

/// The content of the mark file.
#[derive(Clone, Copy)]
struct MarkFile {
    segment: u64,
    end: u64,
}

pub struct JournalCorruptor {
    folder: PathBuf,
    pub dice: CorruptionRng,
    /// Segments that stay damaged.
    harmed: BTreeSet<u64>,
}

impl JournalCorruptor {
    pub fn new(folder: &Path, seed: u64) -> Self {
        Self {
            folder: folder.to_owned(),
            dice: CorruptionRng::new(seed),
            harmed: BTreeSet::new(),
        }
    }

    /// Damages the journal in one random way, as disks, crashes and people do.
    pub fn harm(&mut self) -> CorruptionKind {
        match self.dice.roll(20) {
            0 => self.flip_in_head(),
            1..=3 => self.flip("frame head", |frame, dice| frame.0 + dice.roll(56)),
            4..=7 => self.flip("payload", |frame, dice| {
                frame.0 + 56 + dice.roll(frame.1 - frame.0 - 56)
            }),
            8..=10 => self.cut_anywhere(),
            11..=13 => self.cut_between_frames(false),
            14..=15 => self.cut_between_frames(true),
            16 => self.remove_newest(),
            17 => self.remove_older(),
            18 => self.small_file("mark"),
            _ => self.small_file(".reader"),
        }
    }

    /// Removes the mark and the positions of all readers.
    pub fn remove_small_files(&self) {
        for entry in std::fs::read_dir(&self.folder).unwrap() {
            let path = entry.unwrap().path();
            if path.extension().is_some_and(|end| end == "reader") || path.ends_with("mark") {
                std::fs::remove_file(path).unwrap();
            }
        }
    }

    fn segments(&self) -> Vec<u64> {
        let names = std::fs::read_dir(&self.folder)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut all: Vec<u64> = names
            .filter_map(|name| name.strip_suffix(".segment")?.parse().ok())
            .collect();
        all.sort_unstable();
        all
    }

    fn path(&self, first: u64) -> PathBuf {
        self.folder.join(format!("{first:020}.segment"))
    }

    fn mark(&self) -> Option<MarkFile> {
        let bytes = std::fs::read(self.folder.join("mark"))
            .ok()
            .filter(|bytes| bytes.len() == 36)?;
        Some(MarkFile {
            segment: number(&bytes, 16),
            end: number(&bytes, 24),
        })
    }

    /// The beginning and end of each frame in a segment, up to the first broken one.
    fn frames(&self, first: u64) -> Vec<(u64, u64)> {
        let bytes = std::fs::read(self.path(first)).unwrap();
        let word = |at: usize| {
            bytes
                .get(at..at + 4)
                .map(|four| u32::from_le_bytes(four.try_into().unwrap()))
        };
        let mut frames = Vec::new();
        let Some(lineage) = word(12) else {
            return frames;
        };
        let mut at = 76 + lineage as usize + 4;
        while bytes.get(at..at + 4) == Some(b"dlf1") {
            let end = at + 56 + word(at + 4).unwrap() as usize;
            if end > bytes.len() {
                break;
            }
            frames.push((at as u64, end as u64));
            at = end;
        }
        frames
    }

    /// Picks an undamaged segment, mostly the newest one or the one before it.
    fn some_segment(&mut self) -> u64 {
        let all = self.segments();
        let back = match self.dice.roll(4) {
            0 | 1 => 0,
            2 => 1,
            _ => self.dice.roll(all.len() as u64),
        };
        let chosen = all[all.len() - 1 - (back as usize).min(all.len() - 1)];
        if self.harmed.contains(&chosen) {
            *all.last().unwrap()
        } else {
            chosen
        }
    }

    /// The loss when a segment is changed from this byte on.
    fn loss(&mut self, segment: u64, at: u64) -> ExpectedLoss {
        let newest = *self.segments().last().unwrap();
        match self.mark() {
            Some(mark) if segment < mark.segment || (segment == mark.segment && at < mark.end) => {
                if segment == newest {
                    ExpectedLoss::Newest
                } else {
                    self.harmed.insert(segment);
                    ExpectedLoss::Older
                }
            }
            _ => ExpectedLoss::Nothing,
        }
    }

    fn flip_at(&mut self, kind: &'static str, segment: u64, at: u64) -> CorruptionKind {
        let loss = self.loss(segment, at);
        let bit = self.dice.roll(8);
        flip(&self.path(segment), at, bit);
        CorruptionKind {
            kind,
            what: format!("bit {bit} of byte {at} of segment {segment}"),
            loss,
        }
    }

    fn flip_in_head(&mut self) -> CorruptionKind {
        let segment = self.some_segment();
        let length = self.frames(segment).first().map_or(76, |frame| frame.0);
        let at = self.dice.roll(length);
        self.flip_at("segment head", segment, at)
    }

    fn flip(
        &mut self,
        kind: &'static str,
        place: impl Fn((u64, u64), &mut CorruptionRng) -> u64,
    ) -> CorruptionKind {
        let segment = self.some_segment();
        let frames = self.frames(segment);
        if frames.is_empty() {
            return self.flip_in_head();
        }
        let at = place(
            frames[self.dice.roll(frames.len() as u64) as usize],
            &mut self.dice,
        );
        self.flip_at(kind, segment, at)
    }

    fn cut_anywhere(&mut self) -> CorruptionKind {
        let segment = *self.segments().last().unwrap();
        let length = self.path(segment).metadata().unwrap().len();
        let at = self.dice.roll(length);
        let loss = self.loss(segment, at);
        cut(&self.path(segment), at);
        CorruptionKind {
            kind: "cut anywhere",
            what: format!("segment {segment} cut at byte {at} of {length}"),
            loss,
        }
    }

    /// Cuts off some of the last frames, as if they had never been written.
    pub fn cut_between_frames(&mut self, mark_too: bool) -> CorruptionKind {
        let segment = *self.segments().last().unwrap();
        let frames = self.frames(segment);
        let Some(last) = frames.len().checked_sub(1) else {
            return self.cut_anywhere();
        };
        let index = last - self.dice.roll(frames.len().min(8) as u64) as usize;
        let at = frames[index].0;
        let loss = self.loss(segment, at);
        cut(&self.path(segment), at);
        let what = format!(
            "segment {segment} cut at byte {at}, where frame {index} of {} begins",
            frames.len()
        );
        if mark_too {
            std::fs::remove_file(self.folder.join("mark")).unwrap_or_default();
            let loss = if loss == ExpectedLoss::Newest {
                ExpectedLoss::Unseen
            } else {
                loss
            };
            return CorruptionKind {
                kind: "cut between frames, no mark",
                what,
                loss,
            };
        }
        CorruptionKind {
            kind: "cut between frames",
            what,
            loss,
        }
    }

    fn remove_newest(&mut self) -> CorruptionKind {
        let segment = *self.segments().last().unwrap();
        let loss = self.loss(segment, 0);
        std::fs::remove_file(self.path(segment)).unwrap();
        CorruptionKind {
            kind: "newest removed",
            what: format!("segment {segment} removed"),
            loss,
        }
    }

    /// Removes a segment from between two others. Without the oldest one, the journal would only look trimmed.
    fn remove_older(&mut self) -> CorruptionKind {
        let all = self.segments();
        let sound = |first: &u64| !self.harmed.contains(first);
        let inner: Vec<u64> = all
            .windows(3)
            .filter(|three| sound(&three[0]) && sound(&three[1]))
            .map(|three| three[1])
            .collect();
        let Some(count) = std::num::NonZero::new(inner.len() as u64) else {
            return self.remove_newest();
        };
        // Half of the time, this is the newest one, which a sink may still need.
        let back = if self.dice.roll(2) == 0 {
            0
        } else {
            self.dice.roll(count.get())
        };
        let segment = inner[inner.len() - 1 - back as usize];
        let loss = self.loss(segment, 0);
        std::fs::remove_file(self.path(segment)).unwrap();
        // `journal verify` reports this damage for the segment before the missing one.
        let before = all.iter().rev().find(|first| **first < segment).copied();
        self.harmed.extend(before);
        CorruptionKind {
            kind: "older removed",
            what: format!("segment {segment} removed"),
            loss,
        }
    }

    /// Damages one of the small files beside the segments, which only save work.
    fn small_file(&mut self, ending: &'static str) -> CorruptionKind {
        let names = std::fs::read_dir(&self.folder)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut files: Vec<String> = names.filter(|name| name.ends_with(ending)).collect();
        files.sort();
        let Some(count) = std::num::NonZero::new(files.len() as u64) else {
            return self.cut_anywhere();
        };
        let name = files.swap_remove(self.dice.roll(count.get()) as usize);
        let path = self.folder.join(&name);
        let length = path.metadata().unwrap().len();
        let how = match self.dice.roll(3) {
            0 => {
                let at = self.dice.roll(length);
                let bit = self.dice.roll(8);
                flip(&path, at, bit);
                "a bit flipped"
            }
            1 => {
                cut(&path, self.dice.roll(length));
                "cut short"
            }
            _ => {
                std::fs::remove_file(&path).unwrap();
                "removed"
            }
        };
        let kind = if ending == "mark" {
            "mark"
        } else {
            "place of a reader"
        };
        CorruptionKind {
            kind,
            what: format!("{name}: {how}"),
            loss: ExpectedLoss::Nothing,
        }
    }
}

fn number(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().unwrap())
}

fn open(path: &Path) -> File {
    OpenOptions::new()
        .read(true)
        .write(true)
        .open(path)
        .unwrap()
}

fn flip(path: &Path, at: u64, bit: u64) {
    let file = open(path);
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ (1 << bit)], at).unwrap();
}

fn cut(path: &Path, at: u64) {
    open(path).set_len(at).unwrap();
}
