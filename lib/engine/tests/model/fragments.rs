//! Plays client and leaders for fragmented directories: routes commands, merges reads, and moves
//! names in small batches between other commands.

use std::collections::BTreeMap;

use pando_engine::keys::slots::Slots;
use pando_engine::read;
use pando_engine::{Kv, ReadError, View};
use pando_types::fragments::{Cut, MovedName};
use pando_types::request::{DirectoryEntry, InodeRef, Located};
use pando_types::{
    Attr, Command, Envelope, FileKind, FileName, Fragments, InodeId, OpId, Reply, SessionId, SlotId, Timestamp,
};

use crate::reference::Model;
use crate::shards::Shards;

/// The number of fragments of a fragmented directory.
const SLOTS: u32 = 4;

/// The state of the moves and of the client's routing.
#[derive(Default)]
pub struct Moves {
    /// The routed command of each operation, so that a retry goes to the same shard.
    sent: BTreeMap<OpId, Command>,
    /// The replies that the client has completed with merged attributes.
    reported: BTreeMap<OpId, Reply>,
    /// Copies that were sent and may arrive again.
    copies: Vec<(usize, Command)>,
    /// The directory whose frozen batch has been copied to its fragments.
    taken: Option<InodeId>,
    pub moved: u64,
}

fn map(view: &impl View, id: InodeId) -> Option<Fragments> {
    read::fragment_map(view, id).ok().flatten()
}

/// The fragments of a directory.
pub fn parts(view: &impl View, id: InodeId) -> Vec<InodeId> {
    map(view, id).map(|map| map.parts).unwrap_or_default()
}

fn home(view: &impl View, directory: InodeId, name: &FileName) -> InodeId {
    map(view, directory).map_or(directory, |map| map.home(directory, name))
}

/// Attributes, with those of fragments added.
pub fn getattr(view: &impl View, id: InodeId) -> Result<Attr, ReadError> {
    let mut sum = read::getattr(view, id)?;
    for part in parts(view, id) {
        let part = read::getattr(view, part)?;
        assert!(part.kind == FileKind::Directory && part.uid == sum.uid && part.gid == sum.gid);
        sum.size += part.size;
        sum.nlink += part.nlink - 2;
        sum.mtime = sum.mtime.max(part.mtime);
        sum.ctime = sum.ctime.max(part.ctime);
        sum.version += part.version;
    }
    Ok(sum)
}

fn found(view: &impl View, found: Located) -> Attr {
    match found {
        Located::Inode(InodeRef::Here(attr)) => attr,
        Located::Inode(InodeRef::Elsewhere(inode)) => getattr(view, inode).unwrap(),
        Located::Fragmented(map) => panic!("the lookup was not routed to its fragment: {map:?}"),
    }
}

pub fn lookup(view: &impl View, directory: InodeId, name: &FileName) -> Option<Attr> {
    read::lookup(view, &Slots::all(), home(view, directory, name), name).ok().map(|is| found(view, is))
}

pub fn parent(view: &impl View, directory: InodeId) -> InodeId {
    found(view, Located::Inode(read::parent(view, &Slots::all(), directory).unwrap())).inode
}

/// Every name in order, with attributes.
pub fn list(view: &impl View, directory: InodeId) -> Vec<DirectoryEntry> {
    let mut found = BTreeMap::new();
    for part in [directory].into_iter().chain(parts(view, directory)) {
        let mut last = None;
        loop {
            let page = read::readdir(view, &Slots::all(), part, last.as_ref(), true, 3).unwrap();
            last = page.entries.last().map(|entry| entry.name.clone());
            for mut entry in page.entries {
                entry.attr = entry.attr.or_else(|| getattr(view, entry.inode).ok());
                assert!(found.insert(entry.name.clone(), entry).is_none(), "a name in two places");
            }
            if page.end {
                break;
            }
        }
    }
    found.into_values().collect()
}

impl Shards {
    /// Sends a change to the fragments of its names. Sometimes the first try is not routed.
    pub fn change_names(&mut self, time: Timestamp, envelope: &Envelope) -> Reply {
        let op = envelope.op;
        let known = self.moves.sent.get(&op).filter(|_| op.session != SessionId::LEADER).cloned();
        let mut command = known.unwrap_or_else(|| match self.random.one_in(4) {
            true => envelope.command.clone(),
            false => self.route(&envelope.command),
        });
        loop {
            let at = command.facts().home.first().map_or(0, |inode| self.owner(inode.slot()));
            self.moves.sent.insert(op, command.clone());
            let reply = self.change(at, time, &Envelope { command, ..envelope.clone() });
            match (reply, &envelope.command) {
                (Reply::Busy, _) => self.move_all(time),
                (Reply::Fragmented(directory, map), _) => assert_eq!(self.map(directory), Some(map)),
                (Reply::Done, Command::SetAttr { inode, .. }) => {
                    // Finish the move, or a copied frozen name would be counted twice.
                    self.move_all(time);
                    let reply = getattr(&self.kv.view(), *inode).map_or(Reply::Done, Reply::Inode);
                    return self.moves.reported.entry(op).or_insert(reply).clone();
                }
                (reply, _) => return reply,
            }
            command = self.route(&envelope.command);
        }
    }

    fn map(&self, directory: InodeId) -> Option<Fragments> {
        map(&self.kv.view(), directory)
    }

    fn route(&self, command: &Command) -> Command {
        let view = self.kv.view();
        let mut command = command.clone();
        command.route_to_fragments(|directory, name| home(&view, directory, name));
        command
    }

    fn unfragment(&self, directory: InodeId, map: &Fragments) -> Command {
        let entries = map.parts.iter().flat_map(|part| read::names_upto(&self.kv.view(), *part, &Cut::End).unwrap());
        let mut names = Vec::from_iter(entries.map(|entry| entry.name));
        names.sort();
        Command::Unfragment { directory, names }
    }

    /// Sometimes fragments a directory or merges its fragments, and sometimes moves some names.
    pub fn move_some(&mut self, time: Timestamp, model: &Model) {
        // The root does not exist before the first command.
        if !self.engines[0].slots().is_empty() && self.random.one_in(30) {
            let is_dir =
                |(id, node): (&InodeId, &crate::reference::Node)| (node.kind == FileKind::Directory).then_some(*id);
            let directories: Vec<InodeId> = model.nodes.iter().filter_map(is_dir).collect();
            if !directories.is_empty() {
                let directory = *self.random.pick(&directories);
                let command = match self.map(directory).filter(|map| map.moved == Cut::End) {
                    Some(map) => self.unfragment(directory, &map),
                    None => Command::Fragment { directory, slots: (0..SLOTS).map(SlotId).collect() },
                };
                let op = OpId { session: SessionId::LEADER, sequence: directory.0 };
                let at = self.owner(directory.slot());
                assert_eq!(self.change(at, time, &Envelope { op, acked: 0, command }), Reply::Done);
            }
        }
        while self.random.one_in(3) && self.move_on(time) {}
    }

    /// Finishes all moves.
    pub fn move_all(&mut self, time: Timestamp) {
        while self.move_on(time) {}
    }

    /// Makes one step of one move. Returns false if no move is in progress.
    fn move_on(&mut self, time: Timestamp) -> bool {
        if !self.moves.copies.is_empty() && self.random.one_in(4) {
            let (at, command) = self.random.pick(&self.moves.copies).clone();
            // Advance the shard's clock first, so that the dumps differ only by the copy.
            self.lead(at, time, Command::Forget { intents: Vec::new() });
            let before = crate::dump(&self.kv.view());
            let taken = self.lead(at, time, command);
            // The shard may have been split since, or the directory removed.
            assert!(matches!(taken, Reply::Done | Reply::Elsewhere | Reply::Busy), "{taken:?}");
            assert!(crate::dump(&self.kv.view()) == before, "a late copy does nothing");
        }
        let moving = |at: usize| self.engines[at].locks().moving().next().map(|(id, held)| (at, id, held.clone()));
        let Some((at, directory, held)) = (0..self.engines.len()).find_map(moving) else { return false };
        if self.moves.taken != Some(directory) {
            self.copy(time, directory, &held);
            self.moves.taken = Some(directory);
            return true;
        }
        self.moves.taken = None;
        let release = Command::ReleaseNames { directory, upto: held, hold: 1 + self.random.below(3) as u32 };
        assert_eq!(self.lead(at, time, release), Reply::Done);
        true
    }

    fn copy(&mut self, time: Timestamp, directory: InodeId, held: &Cut) {
        let map = self.map(directory).unwrap();
        let mut parts: BTreeMap<InodeId, Vec<MovedName>> = BTreeMap::new();
        for moved in read::names_upto(&self.kv.view(), directory, held).unwrap() {
            self.moves.moved += 1;
            parts.entry(map.part(&moved.name).unwrap()).or_default().push(moved);
        }
        for (part, names) in parts {
            let command = Command::TakeNames { upto: held.clone(), parts: vec![(part, names)] };
            let at = self.owner(part.slot());
            assert_eq!(self.lead(at, time, command.clone()), Reply::Done);
            self.moves.copies.push((at, command));
        }
    }
}
