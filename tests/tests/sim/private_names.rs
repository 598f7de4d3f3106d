//! A workload on names that only one client changes, so that a model predicts every reply. The
//! names are in three directories, which may be in different shards.

use std::collections::BTreeMap;
use std::sync::Arc;

use pando_types::command::{AttrChange, Commit, CommitContent, Create, FileCommit, NewNode, Rename, RenameMode};
use pando_types::request::{InodeQuery, ReadContent};
use pando_types::{Command, Errno, FileKind, InodeId, Reply};

use crate::client::{Client, name};
use crate::ledger::{Ledger, Own};

const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];

/// The private names of one client, and their model.
pub struct OwnNames {
    number: u64,
    directories: Vec<InodeId>,
    names: BTreeMap<Own, InodeId>,
    nodes: BTreeMap<InodeId, Thing>,
    ledger: Arc<Ledger>,
}

#[derive(Clone)]
struct Thing {
    kind: FileKind,
    links: u32,
    mode: u32,
    content: Vec<u8>,
}

pub fn create(parent: InodeId, text: &str, node: NewNode) -> Command {
    Command::Create(Create { parent, name: name(text), node, mode: 0o755, umask: 0, uid: 1, gid: 1 })
}

pub fn directory(parent: InodeId, text: &str) -> Command {
    create(parent, text, NewNode::Directory { slot: parent.slot() })
}

pub fn inode_of(reply: &Reply) -> InodeId {
    match reply {
        Reply::Inode(attr) => attr.inode,
        other => panic!("{other:?}"),
    }
}

impl OwnNames {
    /// Makes the client's directories.
    pub async fn new(client: &mut Client, number: u64, ledger: &Arc<Ledger>) -> OwnNames {
        let mut directories = Vec::new();
        for n in 0..3 {
            let made = client.change(directory(InodeId::ROOT, &format!("own-{number}-{n}"))).await;
            ledger.given_out(inode_of(&made));
            directories.push(inode_of(&made));
        }
        let mut told = ledger.told();
        let history = told.own.entry(number).or_default();
        history.directories.clone_from(&directories);
        history.states.push(BTreeMap::new());
        drop(told);
        let (names, nodes, ledger) = (BTreeMap::new(), BTreeMap::new(), ledger.clone());
        OwnNames { number, directories, names, nodes, ledger }
    }

    fn any(&self, client: &Client) -> Own {
        (client.random.below(3) as usize, *client.random.pick(&NAMES))
    }

    /// Picks a random name, mostly an existing one.
    fn some(&self, client: &Client) -> Own {
        let known: Vec<Own> = self.names.keys().copied().collect();
        if known.is_empty() || client.random.one_in(5) { self.any(client) } else { *client.random.pick(&known) }
    }

    /// Runs one random operation and compares its reply with the model.
    pub async fn step(&mut self, client: &mut Client) {
        let (command, after) = self.draw(client);
        let expected = self.foresee(&command, after);
        let names = match &expected {
            Ok(next) => next.names.clone(),
            Err(_) => self.names.clone(),
        };
        self.ledger.told().own.get_mut(&self.number).unwrap().states.push(names);
        let reply = client.change(command.clone()).await;
        self.compare(&command, expected, &reply);
        let mut told = self.ledger.told();
        let history = told.own.get_mut(&self.number).unwrap();
        *history.states.last_mut().unwrap() = self.names.clone();
        history.answered = history.states.len() - 1;
    }

    /// Generates a random command, with its source and target names.
    fn draw(&self, client: &Client) -> (Command, (Own, Own)) {
        let (from, to) =
            (self.some(client), if client.random.one_in(3) { self.some(client) } else { self.any(client) });
        let (parent, named) = (self.directories[from.0], name(from.1));
        let (new_parent, new_name) = (self.directories[to.0], name(to.1));
        let unheld = self.names.get(&from).copied();
        let command = match client.random.below(16) {
            0..=3 => create(new_parent, to.1, NewNode::File),
            4 | 5 => directory(new_parent, to.1),
            6 => Command::Unlink { parent, name: named, unheld },
            7 => Command::Rmdir { parent, name: named },
            8..=11 => {
                let modes = [RenameMode::Replace, RenameMode::Replace, RenameMode::NoReplace, RenameMode::Exchange];
                let (mode, unheld) = (*client.random.pick(&modes), self.names.get(&to).copied());
                Command::Rename(Rename { parent, name: named, new_parent, new_name, mode, unheld })
            }
            12 | 13 => match unheld {
                Some(inode) => Command::Link { inode, parent: new_parent, name: new_name },
                None => create(new_parent, to.1, NewNode::Fifo),
            },
            14 => match unheld {
                Some(inode) => {
                    let change = AttrChange { mode: Some(client.random.below(0o1000) as u32), ..AttrChange::default() };
                    Command::SetAttr { inode, change, size: None }
                }
                None => directory(new_parent, to.1),
            },
            _ => match unheld.filter(|inode| self.nodes[inode].kind == FileKind::File) {
                Some(inode) => {
                    let bytes = (0..client.random.between(1, 40)).map(|_| client.random.below(256) as u8).collect();
                    commit(inode, bytes)
                }
                None => create(new_parent, to.1, NewNode::File),
            },
        };
        (command, (from, to))
    }

    /// Predicts the state after the command, or its errno. A new inode has id 0 until the reply.
    fn foresee(&self, command: &Command, (from, to): (Own, Own)) -> Result<State, Errno> {
        let mut next = State { names: self.names.clone(), nodes: self.nodes.clone() };
        let kind = |inode: &InodeId| self.nodes[inode].kind;
        let is_dir = |inode: &InodeId| kind(inode) == FileKind::Directory;
        match command {
            Command::Create(create) => {
                refuse(next.names.contains_key(&to), Errno::EEXIST)?;
                let kind = create.node.kind();
                let links = if kind == FileKind::Directory { 2 } else { 1 };
                next.nodes.insert(InodeId(0), Thing { kind, links, mode: 0o755, content: Vec::new() });
                next.names.insert(to, InodeId(0));
            }
            Command::Unlink { .. } => {
                let inode = next.names.remove(&from).ok_or(Errno::ENOENT)?;
                refuse(is_dir(&inode), Errno::EISDIR)?;
                next.drop_link(inode);
            }
            Command::Rmdir { .. } => {
                let inode = next.names.remove(&from).ok_or(Errno::ENOENT)?;
                refuse(!is_dir(&inode), Errno::ENOTDIR)?;
                next.nodes.remove(&inode);
            }
            Command::Link { inode, .. } => {
                refuse(next.names.contains_key(&to), Errno::EEXIST)?;
                refuse(is_dir(inode), Errno::EPERM)?;
                next.nodes.get_mut(inode).unwrap().links += 1;
                next.names.insert(to, *inode);
            }
            Command::Rename(rename) => next.rename(rename.mode, from, to)?,
            Command::SetAttr { inode, change, .. } => next.nodes.get_mut(inode).unwrap().mode = change.mode.unwrap(),
            Command::Commit(commit) => {
                let file = &commit.files[0];
                let CommitContent::Inline(bytes) = &file.content else { panic!("inline is all that is drawn") };
                next.nodes.get_mut(&file.inode).unwrap().content.clone_from(bytes);
            }
            other => panic!("{other:?} is not drawn"),
        }
        Ok(next)
    }

    fn compare(&mut self, command: &Command, expected: Result<State, Errno>, reply: &Reply) {
        let what = || format!("client {}: {command:?} with {:?} was answered with {reply:?}", self.number, self.names);
        let mut next = match expected {
            Ok(next) => next,
            Err(errno) => return assert_eq!(*reply, Reply::Refused(errno), "{}", what()),
        };
        match (command, reply) {
            (Command::Create(_), Reply::Inode(attr)) => {
                self.ledger.given_out(attr.inode);
                let thing = next.nodes.remove(&InodeId(0)).unwrap();
                next.nodes.insert(attr.inode, thing);
                next.names.values_mut().filter(|inode| inode.0 == 0).for_each(|inode| *inode = attr.inode);
            }
            (Command::Link { inode, .. } | Command::SetAttr { inode, .. }, Reply::Inode(attr)) => {
                assert_eq!((attr.inode, attr.nlink), (*inode, next.nodes[inode].links), "{}", what());
            }
            (Command::Unlink { .. }, Reply::Unlinked { held: false, .. }) | (Command::Rmdir { .. }, Reply::Done) => {}
            (Command::Rename(rename), Reply::Renamed { inode, replaced, held: false }) => {
                let owned = |parent: InodeId, text: &pando_types::FileName| {
                    self.names.iter().find(|((d, n), _)| self.directories[*d] == parent && name(n) == *text)
                };
                let source = owned(rename.parent, &rename.name).map(|(_, inode)| *inode);
                let target = owned(rename.new_parent, &rename.new_name).map(|(_, inode)| *inode);
                let exchanged = rename.mode == RenameMode::Exchange;
                let target = target.filter(|target| exchanged || Some(*target) != source);
                assert_eq!((Some(*inode), *replaced), (source, target), "{}", what());
            }
            (Command::Commit(_), Reply::Committed(results)) if results.len() == 1 && results[0].is_ok() => {}
            _ => panic!("{}", what()),
        }
        (self.names, self.nodes) = (next.names, next.nodes);
    }

    /// Asserts that the directories match the model exactly.
    pub async fn verify(&self, client: &mut Client) {
        for (at, directory) in self.directories.iter().enumerate() {
            let entries = client.list(*directory).await.expect("it is there");
            let found: Vec<_> = entries.iter().map(|entry| (entry.name.clone(), entry.inode)).collect();
            let own = self.names.iter().filter(|((of, _), _)| *of == at);
            let expected: Vec<_> = own.map(|((_, text), inode)| (name(text), *inode)).collect();
            assert_eq!(found, expected, "directory {at} of client {}", self.number);
        }
        for (inode, thing) in &self.nodes {
            let attr = client.getattr(*inode).await;
            let attr = attr.unwrap_or_else(|_| panic!("inode {inode} of client {} is gone", self.number));
            let found = (attr.kind, attr.nlink, attr.mode);
            assert_eq!(found, (thing.kind, thing.links, thing.mode), "inode {inode} of client {}", self.number);
            if thing.kind == FileKind::File {
                let request = ReadContent { offset: 0 }.of(*inode);
                let Ok(content) = client.read(*inode, request).await else { panic!("no content") };
                assert_eq!(content.inline, thing.content, "content of {inode}");
            }
        }
    }
}

/// The model of a client's names and inodes.
struct State {
    names: BTreeMap<Own, InodeId>,
    nodes: BTreeMap<InodeId, Thing>,
}

impl State {
    fn drop_link(&mut self, inode: InodeId) {
        let thing = self.nodes.get_mut(&inode).unwrap();
        thing.links -= 1;
        if thing.links == 0 {
            self.nodes.remove(&inode);
        }
    }

    fn rename(&mut self, mode: RenameMode, from: Own, to: Own) -> Result<(), Errno> {
        let source = *self.names.get(&from).ok_or(Errno::ENOENT)?;
        let target = self.names.get(&to).copied();
        let is_dir = |inode: InodeId| self.nodes[&inode].kind == FileKind::Directory;
        match (mode, target) {
            (RenameMode::NoReplace, Some(_)) => return Err(Errno::EEXIST),
            (RenameMode::Exchange, None) => return Err(Errno::ENOENT),
            (RenameMode::Exchange, Some(target)) => {
                self.names.insert(from, target);
                self.names.insert(to, source);
                return Ok(());
            }
            // A rename between two links of one file does nothing.
            (_, Some(target)) if target == source => return Ok(()),
            (_, Some(target)) => match (is_dir(source), is_dir(target)) {
                (true, false) => return Err(Errno::ENOTDIR),
                (false, true) => return Err(Errno::EISDIR),
                (true, true) => drop(self.nodes.remove(&target)),
                (false, false) => self.drop_link(target),
            },
            (_, None) => {}
        }
        self.names.remove(&from);
        self.names.insert(to, source);
        Ok(())
    }
}

fn refuse(bad: bool, errno: Errno) -> Result<(), Errno> {
    if bad { Err(errno) } else { Ok(()) }
}

pub fn commit(inode: InodeId, bytes: Vec<u8>) -> Command {
    let size = bytes.len() as u64;
    let (content, change) = (CommitContent::Inline(bytes), AttrChange::default());
    let (cut, punch, base, changed) = (None, Vec::new(), None, None);
    let file = FileCommit { inode, cut, punch, content, size, change, changed, base, moved: false };
    Command::Commit(Commit { files: vec![file], segments: Vec::new() })
}

/// Looks up a private name of a random client. The result must have been true at some time during
/// the lookup.
pub async fn watch_others(client: &mut Client, ledger: &Ledger) {
    let clients: Vec<u64> = ledger.told().own.keys().copied().collect();
    let (number, at, text) =
        (*client.random.pick(&clients), client.random.below(3) as usize, *client.random.pick(&NAMES));
    let (directory, first) = {
        let told = ledger.told();
        (told.own[&number].directories[at], told.own[&number].answered)
    };
    let found = client.lookup(directory, text).await;
    let told = ledger.told();
    let states = &told.own[&number].states[first..];
    let meant = |state: &BTreeMap<Own, InodeId>| state.get(&(at, text)).copied();
    let under_way = |inode: Option<InodeId>| inode == Some(InodeId(0));
    let fits = states.iter().any(|state| meant(state) == found || (found.is_some() && under_way(meant(state))));
    let could = || states.iter().map(meant).collect::<Vec<_>>();
    assert!(fits, "{text} in directory {at} of client {number} means {found:?}, it could be any of {:?}", could());
}
