//! What the pickle of a checkpoint says about its training: the step, the loss, and the best one.
//!
//! Invariant: only the top levels are searched, and each within a limit.

use super::facts::{FileFacts, path_end};
use super::pickle::{PickleGraph, PickleItem};

/// A checkpoint has few keys at its top, and few callbacks.
const KEYS_MAX: usize = 64;
const BEST_MAX: usize = 4;

pub(super) fn facts(graph: &PickleGraph<'_>) -> FileFacts {
    let first_of = |keys: &[&str]| keys.iter().find_map(|key| field(graph, graph.root, key));
    let loss_of = |keys: &[&str]| match first_of(keys)? {
        PickleItem::Real(bits) => Some(f64::from_bits(bits)).filter(|loss| loss.is_finite()),
        _ => None,
    };
    let callbacks = first_of(&["callbacks"]).into_iter().flat_map(|all| children(graph, all)).take(KEYS_MAX);
    let best = callbacks.filter_map(|callback| field(graph, callback, "best_model_path"));
    let best: Vec<PickleItem<'_>> = best.collect();
    let name_of = |path: &PickleItem<'_>| match path {
        PickleItem::Text(path) => path_end(&String::from_utf8_lossy(path)),
        _ => None,
    };
    let names: Vec<String> = best.iter().filter_map(name_of).collect();
    let is_unreadable = names.len() > BEST_MAX || best.iter().any(|path| !matches!(path, PickleItem::Text(_)));
    FileFacts {
        trainer: first_of(&["pytorch-lightning_version"]).map(|_| "lightning".into()),
        step: first_of(&["global_step", "global_steps", "iteration", "step"]).and_then(PickleItem::number),
        loss: loss_of(&["loss", "train_loss"]),
        eval_loss: loss_of(&["val_loss", "eval_loss"]),
        best: (!names.is_empty() && !is_unreadable).then_some(names),
        is_unreadable: is_unreadable.then_some(true),
        all_parameters: first_of(&["param_shapes"]).and_then(|groups| sum_of_shapes(graph, groups)),
        ..FileFacts::default()
    }
}

fn field<'a>(graph: &PickleGraph<'a>, item: PickleItem<'a>, key: &str) -> Option<PickleItem<'a>> {
    graph.node(item)?.children.iter().take(KEYS_MAX).find(|child| child.0 == key.as_bytes()).map(|child| child.1)
}

fn children<'a>(graph: &PickleGraph<'a>, item: PickleItem<'a>) -> impl Iterator<Item = PickleItem<'a>> {
    graph.node(item).into_iter().flat_map(|node| node.children.iter().map(|child| child.1))
}

/// DeepSpeed lists the shape of each parameter, by group. At stage 3 the tensors are empty.
fn sum_of_shapes<'a>(graph: &PickleGraph<'a>, groups: PickleItem<'a>) -> Option<u64> {
    let sizes = children(graph, groups).flat_map(|group| children(graph, group)).take(graph.nodes.len());
    let mut sum = 0_u64;
    for size in sizes.filter(|size| graph.node(*size).is_some_and(|node| node.class == b"Size")) {
        let mut shape = children(graph, graph.nth(graph.nth(size, 0)?, 0)?).take(KEYS_MAX);
        sum = sum.checked_add(shape.try_fold(1_u64, |product, length| product.checked_mul(length.number()?))?)?;
    }
    (sum > 0).then_some(sum)
}
