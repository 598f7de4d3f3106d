//! Counts the tensors among the values of a pickle, and tells a model from the state of its
//! training.
//!
//! Invariants: the work is linear in the pickle. Elements that several tensors share count once.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;

use super::facts::FileFacts;
use super::pickle::{PickleGraph, PickleItem, PickleNode};
use super::{FileDescription, invalid, training};

/// Longer tuples are no shapes.
const DIMENSIONS_MAX: usize = 16;

/// PyTorch's names of storages and types, those of safetensors, and the bytes of an element.
const TYPES: [(&str, &str, &str, u64); 14] = [
    ("DoubleStorage", "float64", "F64", 8),
    ("FloatStorage", "float32", "F32", 4),
    ("HalfStorage", "float16", "F16", 2),
    ("BFloat16Storage", "bfloat16", "BF16", 2),
    ("LongStorage", "int64", "I64", 8),
    ("IntStorage", "int32", "I32", 4),
    ("ShortStorage", "int16", "I16", 2),
    ("CharStorage", "int8", "I8", 1),
    ("ByteStorage", "uint8", "U8", 1),
    ("BoolStorage", "bool", "BOOL", 1),
    ("ComplexFloatStorage", "complex64", "C64", 8),
    ("", "uint16", "U16", 2),
    ("", "float8_e4m3fn", "F8_E4M3", 1),
    ("", "float8_e5m2", "F8_E5M2", 1),
];

/// Parts of keys under which trainers keep what is not the model. `_spec` has a tensor's devices.
const STATE_WORDS: [&[u8]; 10] = [
    b"_spec",
    b"callbacks",
    b"loops",
    b"rng",
    b"lr_scheduler",
    b"lr_schedulers",
    b"scheduler",
    b"dataloader",
    b"exp_avg",
    b"exp_avg_sq",
];

/// A view of a storage.
struct FoundTensor<'a> {
    storage: PickleItem<'a>,
    storage_bytes: u64,
    kind: &'a str,
    offset: u64,
    shape: Vec<u64>,
    /// How many elements of the storage lie between its first and its last.
    span: u64,
}

#[derive(Default)]
struct SharedStorage {
    /// The offset, shape and span of each different tensor.
    views: BTreeSet<(u64, Vec<u64>, u64)>,
    bytes: u64,
    is_model: bool,
}

impl SharedStorage {
    fn elements(&self) -> Option<u64> {
        let mut sum = 0_u64;
        let mut covered = 0_u64;
        let mut end = 0;
        for (offset, shape, span) in &self.views {
            sum = sum.checked_add(shape.iter().copied().try_fold(1, u64::checked_mul)?)?;
            let own_end = offset.checked_add(*span)?;
            covered += own_end.saturating_sub(end.max(*offset));
            end = end.max(own_end);
        }
        Some(if self.views.len() > 1 { sum.min(covered) } else { sum })
    }
}

/// The description, and the least bytes that the storages take.
pub(super) fn count(graph: &PickleGraph<'_>) -> io::Result<(FileDescription, u64)> {
    let mut storages: HashMap<_, SharedStorage> = HashMap::new();
    for (at, is_model) in model_nodes(graph).into_iter().enumerate() {
        let Some(tensor) = tensor(graph, at)? else { continue };
        let storage = storages.entry((tensor.storage, tensor.kind)).or_default();
        storage.views.insert((tensor.offset, tensor.shape, tensor.span));
        storage.bytes = tensor.storage_bytes;
        storage.is_model |= is_model;
    }
    let mut description = FileDescription::of_no_tensors();
    let mut tensors = 0;
    let mut model_parameters = 0;
    let mut stored_bytes = 0_u64;
    let mut model_types = BTreeMap::<&str, u64>::new();
    for ((_, kind), storage) in &storages {
        let elements = storage.elements().ok_or_else(|| invalid("a tensor has an impossible shape"))?;
        description.add_tensor(kind, [elements])?;
        tensors += storage.views.len() as u64;
        if storage.is_model {
            model_parameters += elements;
            *model_types.entry(kind).or_default() += elements;
        }
        stored_bytes = stored_bytes.saturating_add(storage.bytes);
    }
    let model_parameters = Some(model_parameters);
    let mut facts = training::facts(graph);
    if model_parameters != description.parameters {
        facts.precision = model_types.into_iter().max_by_key(|(_, elements)| *elements).map(|(kind, _)| kind.into());
    }
    let facts = (facts != FileFacts::default()).then_some(facts);
    Ok((FileDescription { tensors: Some(tensors), model_parameters, facts, ..description }, stored_bytes))
}

/// For each node, whether it can be reached without passing through the state of training.
fn model_nodes(graph: &PickleGraph<'_>) -> Vec<bool> {
    let mut is_model = vec![false; graph.nodes.len()];
    let mut is_seen = is_model.clone();
    let mut waiting = vec![graph.root];
    while let Some(item) = waiting.pop() {
        let PickleItem::Node(at) = item else { continue };
        let node = &graph.nodes[at];
        if std::mem::replace(&mut is_seen[at], true) || is_training_state(node) {
            continue;
        }
        is_model[at] = true;
        waiting.extend(node.children.iter().filter(|(key, _)| !is_state_key(key)).map(|(_, child)| *child));
    }
    is_model
}

/// An optimizer, or the states of the random generators as Hugging Face's Trainer saves them.
fn is_training_state(node: &PickleNode<'_>) -> bool {
    node.child(b"param_groups").is_some() || (node.child(b"python").is_some() && node.child(b"numpy").is_some())
}

/// A distributed checkpoint joins the keys of all levels with dots.
fn is_state_key(key: &[u8]) -> bool {
    let is_state = |word: &[u8]| {
        let has_rng = word.split(|byte| *byte == b'_').any(|part| part == b"rng");
        word.starts_with(b"optim") || has_rng || STATE_WORDS.contains(&word)
    };
    key.split(|byte| *byte == b'.').any(is_state)
}

/// `None` if the node is no tensor.
fn tensor<'a>(graph: &PickleGraph<'a>, at: usize) -> io::Result<Option<FoundTensor<'a>>> {
    let node = &graph.nodes[at];
    let arguments = graph.nth(PickleItem::Node(at), 0);
    let (function, arguments) = match (node.class, arguments) {
        // A tensor with attributes wraps the call that a plain one has.
        (b"_rebuild_from_type_v2" | b"_rebuild_from_type", Some(outer)) => match graph.nth(outer, 0) {
            Some(PickleItem::Global(function)) => (function, graph.nth(outer, 2)),
            _ => return Ok(None),
        },
        other => other,
    };
    let found = match function {
        b"_rebuild_tensor" | b"_rebuild_tensor_v2" | b"_rebuild_qtensor" => saved_tensor(graph, arguments, false),
        b"_rebuild_tensor_v3" => saved_tensor(graph, arguments, true),
        b"TensorStorageMetadata" => distributed_tensor(graph, at),
        _ => return Ok(None),
    };
    found.map(Some).ok_or_else(|| invalid("its pickle cannot be read"))
}

/// The arguments are the storage, offset, shape and strides, and with `has_type` the type.
fn saved_tensor<'a>(
    graph: &PickleGraph<'a>,
    arguments: Option<PickleItem<'a>>,
    has_type: bool,
) -> Option<FoundTensor<'a>> {
    let argument = |position| graph.nth(arguments?, position);
    let storage = argument(0)?;
    let (kind, element_bytes) = type_of(if has_type { argument(6) } else { graph.nth(storage, 1) }?)?;
    let shape = numbers(graph, argument(2)?)?;
    let strides = numbers(graph, argument(3)?)?;
    let reach = |(length, stride): (&u64, &u64)| length.saturating_sub(1).saturating_mul(*stride);
    let span = shape.iter().zip(&strides).map(reach).fold(1, u64::saturating_add);
    // With a type of its own, a tensor has a storage of bytes.
    let storage_bytes = graph.nth(storage, 4)?.number()?.saturating_mul(if has_type { 1 } else { element_bytes });
    let offset = argument(1)?.number()?;
    Some(FoundTensor { storage: graph.nth(storage, 2)?, storage_bytes, kind, offset, shape, span })
}

/// An object with the fields `size` and `properties`. The state of the latter begins with the type.
fn distributed_tensor<'a>(graph: &PickleGraph<'a>, at: usize) -> Option<FoundTensor<'a>> {
    let storage = PickleItem::Node(at);
    let fields = graph.node(graph.nth(storage, 1)?)?;
    let (kind, _) = type_of(graph.nth(graph.nth(fields.child(b"properties")?, 1)?, 0)?)?;
    let shape = numbers(graph, graph.nth(graph.nth(fields.child(b"size")?, 0)?, 0)?)?;
    Some(FoundTensor { storage, storage_bytes: 0, kind, offset: 0, shape, span: 0 })
}

/// The name of a type, and the bytes of an element as far as they are known.
fn type_of(item: PickleItem<'_>) -> Option<(&str, u64)> {
    let PickleItem::Global(name) = item else { return None };
    let name = str::from_utf8(name).ok().filter(|name| !name.is_empty())?;
    Some(TYPES.iter().find(|kind| name == kind.0 || name == kind.1).map_or((name, 0), |kind| (kind.2, kind.3)))
}

fn numbers<'a>(graph: &PickleGraph<'a>, tuple: PickleItem<'a>) -> Option<Vec<u64>> {
    let items = &graph.node(tuple).filter(|node| node.children.len() <= DIMENSIONS_MAX)?.children;
    items.iter().map(|(_, item)| item.number()).collect()
}
