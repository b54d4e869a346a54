//! Merges a fragment into a file key by key, for every format that has keys. A [`Syntax`] parses one format
//! and makes single edits; this module decides which edits to make.
//!
//! The engine *claims* each key that it sets in the target. If the key already existed, its original text is
//! saved, and restored when the key is *released*. That happens once it is *stale*: no longer in the
//! fragment.
//!
//! Edits are made in rounds, and the text is read again after each. So the result is only accepted if the
//! format's reader finds the wanted values in it, and all others unchanged.

use std::collections::BTreeSet;

use super::node::{NodeForm, TextNode};
use super::settings::{Setting, flatten};
use super::text::{SpanEdit, SpanEdits, Spans as _};
use super::{FileClaims, Keys, ManagedError, MergeInput, OriginalText};

/// The maximum number of rounds for adding and replacing.
const MAX_ROUNDS: usize = 4;

/// A node with the text that it is in.
#[derive(Clone, Copy)]
pub(super) struct NodeInText<'a> {
    pub text: &'a str,
    pub node: &'a TextNode,
    /// From the root to the node's own parent.
    pub parents: &'a [&'a TextNode],
}

impl<'a> NodeInText<'a> {
    pub(super) fn value(&self) -> &'a str {
        self.text.span(self.node.value.clone())
    }

    pub(super) fn key(&self) -> &'a str {
        self.text.span(self.node.key.clone())
    }

    /// The parent, if it is in brackets.
    pub(crate) fn inline_parent(&self) -> Option<&'a TextNode> {
        self.parents.last().copied().filter(|parent| parent.form == NodeForm::Inline)
    }

    pub(super) fn line(&self) -> usize {
        self.text.line_number(self.node.key.start)
    }

    /// Keeps `parents` unchanged, so the result is only good for reading the text of `node`.
    pub(super) const fn with_node(&self, node: &'a TextNode) -> Self {
        Self { node, ..*self }
    }
}

pub(super) type EditResult = Result<Vec<SpanEdit>, ManagedError>;

/// Reads and edits one format. `old` and `claimed` are nodes of the target, and `new` is a node of the
/// fragment.
pub(super) trait Syntax {
    /// The name for messages.
    fn name(&self) -> &'static str;

    /// Returns the root.
    fn read(&self, input: MergeInput, text: &str) -> Result<TextNode, ManagedError>;

    /// The [`TextNode::id`] of a name at this depth, from 0. It is the same for all spellings of a key.
    fn id(&self, _depth: usize, name: &str) -> String {
        name.to_owned()
    }

    fn counts_as_one_value(&self, _map: NodeInText<'_>) -> bool {
        false
    }

    /// True if a map may take the place of a plain value or a list of the file.
    fn lets_maps_replace_values(&self) -> bool {
        false
    }

    fn has_same_value(&self, old: NodeInText<'_>, new: NodeInText<'_>) -> bool {
        old.node.has_same_meaning(new.node)
    }

    /// Adds `new`, with all below it, to a map.
    fn add(&self, map: NodeInText<'_>, new: NodeInText<'_>) -> EditResult;

    fn replace(
        &self,
        old: NodeInText<'_>,
        new: NodeInText<'_>,
        original: Option<&OriginalText>,
    ) -> EditResult;

    fn save_original(&self, old: NodeInText<'_>) -> OriginalText;

    fn restore_original(&self, claimed: NodeInText<'_>, old: &OriginalText) -> EditResult;

    fn remove(&self, claimed: NodeInText<'_>) -> Vec<SpanEdit>;

    fn has_no_foreign_content(&self, map: NodeInText<'_>) -> bool {
        map.node.is_empty_map_or_null()
    }
}

/// The nodes from the root to the end of a path, as far as they exist.
fn nodes_along_path<'n>(syntax: &dyn Syntax, root: &'n TextNode, path: &[String]) -> Vec<&'n TextNode> {
    let mut nodes = vec![root];
    for (depth, name) in path.iter().enumerate() {
        let parent = nodes.last().filter(|node| node.form != NodeForm::Alias);
        let Some(node) = parent.and_then(|node| node.member(&syntax.id(depth, name))) else { break };
        nodes.push(node);
    }
    nodes
}

/// The node at the end of `path`, if [`nodes_along_path`] got that far.
fn node_at_path<'a>(text: &'a str, nodes: &'a [&'a TextNode], path: &[String]) -> Option<NodeInText<'a>> {
    let (node, parents) = nodes.split_last()?;
    if parents.len() != path.len() {
        return None;
    }
    Some(NodeInText { text, node, parents })
}

fn has_descendant(keys: &Keys, path: &[String]) -> bool {
    // The keys are sorted, so one below the path is the first after the path itself.
    keys.range(path.to_vec()..).take(2).any(|key| key.len() > path.len() && key.starts_with(path))
}

struct Merging<'a> {
    syntax: &'a dyn Syntax,
    previous_keys: Keys,
    claims: FileClaims,
    edited: Keys,
    edits: SpanEdits,
}

/// Returns the new text and the engine's claims on it.
pub(super) fn merge(
    syntax: &dyn Syntax,
    target: &str,
    fragment: &str,
    previous_claims: &FileClaims,
) -> Result<(String, FileClaims), ManagedError> {
    let wanted = syntax.read(MergeInput::Fragment, fragment)?;
    let wanted = NodeInText { text: fragment, node: &wanted, parents: &[] };
    let original_root = syntax.read(MergeInput::Target, target)?;
    if !wanted.node.is_map() || !(original_root.is_map() || original_root.is_empty_map_or_null()) {
        let text = if wanted.node.is_map() { MergeInput::Target } else { MergeInput::Fragment };
        return Err(ManagedError::Unreadable {
            text,
            format: syntax.name(),
            detail: "its root is not a mapping",
            line: 1,
        });
    }

    let mut merging = Merging::new(syntax, wanted.node, previous_claims);
    let broken = || ManagedError::Broken { format: syntax.name() };
    let mut text = target.to_owned();
    // The root of the edited text; `None` until there is an edit.
    let mut root = None;
    let mut stale = merging.stale_keys(wanted);
    let mut rounds = 0;

    // All stale keys are released first. Then the fragment is merged until that changes nothing more.
    loop {
        let node = root.as_ref().unwrap_or(&original_root);
        if stale.is_empty() {
            merging.merge_map(NodeInText { text: &text, node, parents: &[] }, wanted, &mut Vec::new())?;
            if merging.edits.is_empty() {
                break;
            }
            rounds += 1;
            if rounds > MAX_ROUNDS {
                return Err(broken());
            }
        } else {
            merging.release_stale_keys(&text, node, &mut stale)?;
        }

        text = std::mem::take(&mut merging.edits).apply(&text);
        root = Some(
            syntax
                .read(MergeInput::Target, &text)
                .map_err(|_| merging.anchor_error_or(target, &original_root, broken()))?,
        );
    }

    let has_changed_other_settings = root
        .is_some_and(|root| merging.unedited_settings(&original_root) != merging.unedited_settings(&root));
    if has_changed_other_settings {
        return Err(merging.anchor_error_or(target, &original_root, broken()));
    }
    Ok((text, merging.claims))
}

impl<'a> Merging<'a> {
    fn new(syntax: &'a dyn Syntax, wanted: &TextNode, previous_claims: &FileClaims) -> Self {
        // A key that the template now spells differently is still the same.
        let respelled = |path: &Vec<String>| {
            let known = nodes_along_path(syntax, wanted, path).into_iter().skip(1).map(|node| &node.name);
            let mut new: Vec<String> = known.cloned().collect();
            new.extend(path.iter().skip(new.len()).cloned());
            new
        };

        let mut claims = previous_claims.clone();
        claims.keys = previous_claims.keys.iter().map(respelled).collect();
        claims.taken.texts =
            previous_claims.taken.texts.iter().map(|(path, old)| (respelled(path), old.clone())).collect();
        Self {
            syntax,
            previous_keys: claims.keys.clone(),
            claims,
            edited: Keys::new(),
            edits: SpanEdits::default(),
        }
    }

    fn is_merged_by_member(&self, node: NodeInText<'_>) -> bool {
        node.node.is_map() && (node.parents.is_empty() || !self.syntax.counts_as_one_value(node))
    }

    /// The engine's keys that the fragment no longer has, or has as another kind.
    fn stale_keys(&self, wanted: NodeInText<'_>) -> Keys {
        let is_stale = |path: &&Vec<String>| {
            let nodes = nodes_along_path(self.syntax, wanted.node, path);
            let Some(new) = node_at_path(wanted.text, &nodes, path) else { return true };
            if new.node.is_map() {
                // Every fragment has a root, so the root counts as stale when it is empty.
                path.is_empty() && new.node.is_empty_map_or_null()
            } else {
                // The key is not a map now, so it is stale if it used to be one.
                path.is_empty() || has_descendant(&self.previous_keys, path)
            }
        };
        self.previous_keys.iter().filter(is_stale).cloned().collect()
    }

    /// Adds the edits of a key to this round. Returns false if they overlap with others and have to wait.
    fn queue_edits(&mut self, path: &[String], edits: Vec<SpanEdit>) -> bool {
        if !edits.is_empty() {
            self.edited
                .insert(path.iter().enumerate().map(|(depth, name)| self.syntax.id(depth, name)).collect());
        }
        self.edits.add(edits)
    }

    /// Restores or removes the deepest of the stale keys.
    fn release_stale_keys(
        &mut self,
        text: &str,
        root: &TextNode,
        stale: &mut Keys,
    ) -> Result<(), ManagedError> {
        let deepest: Vec<Vec<String>> =
            stale.iter().filter(|path| !has_descendant(stale, path)).cloned().collect();
        for path in deepest {
            let nodes = nodes_along_path(self.syntax, root, &path);
            let edits = match node_at_path(text, &nodes, &path) {
                Some(node) if self.can_release(node, &path) => match self.claims.taken.texts.get(&path) {
                    Some(old) => self.syntax.restore_original(node, old)?,
                    None => self.syntax.remove(node),
                },
                _ => Vec::new(),
            };

            let is_accepted = self.queue_edits(&path, edits);
            if is_accepted {
                self.claims.keys.remove(&path);
                self.claims.taken.texts.remove(&path);
                self.claims.taken.wholes.remove(&path);
                stale.remove(&path);
            }
        }
        Ok(())
    }

    /// A key can't be released if that would delete what a program or person has added below it.
    fn can_release(&self, claimed: NodeInText<'_>, path: &[String]) -> bool {
        let is_container = has_descendant(&self.previous_keys, path)
            || (self.is_merged_by_member(claimed) && !self.claims.taken.wholes.contains(path));
        !is_container || self.syntax.has_no_foreign_content(claimed)
    }

    /// Claims an existing key, and saves its original text unless the engine wrote it.
    fn take_over(&mut self, old: NodeInText<'_>, path: &[String]) {
        // A claimed key without claims below it was written as a whole, such as `a = {b = 1}` in TOML. A
        // program may since have saved it with a line for each member. Those members are still the engine's
        // own, so they have no original text to restore.
        let is_in_one_value_map = (1..path.len()).filter_map(|end| path.get(..end)).any(|above| {
            self.previous_keys.contains(above)
                && !has_descendant(&self.previous_keys, above)
                && old.inline_parent().is_none()
        });

        let is_new_claim = self.claims.keys.insert(path.to_vec());
        if is_new_claim && !is_in_one_value_map {
            self.claims.taken.texts.insert(path.to_vec(), self.syntax.save_original(old));
        }
    }

    /// Without this record, `can_release` would later mistake the members of the map for foreign content.
    fn record_one_value_map(&mut self, new: NodeInText<'_>, path: &[String]) {
        if new.node.is_map() && !self.is_merged_by_member(new) && self.claims.keys.contains(path) {
            self.claims.taken.wholes.insert(path.to_vec());
        }
    }

    fn claim_subtree(&mut self, new: NodeInText<'_>, path: &mut Vec<String>) {
        self.claims.keys.insert(path.clone());
        self.record_one_value_map(new, path);
        if self.is_merged_by_member(new) {
            let parents = [new.parents, &[new.node]].concat();
            for node in new.node.members() {
                path.push(node.name.clone());
                self.claim_subtree(NodeInText { node, parents: &parents, ..new }, path);
                path.pop();
            }
        }
    }

    fn merge_map(
        &mut self,
        old: NodeInText<'_>,
        new: NodeInText<'_>,
        path: &mut Vec<String>,
    ) -> Result<(), ManagedError> {
        // An empty value such as `{}` has no member to add others after, so it is replaced.
        let is_empty = old.node.is_empty_map_or_null() && old.node.form == NodeForm::Inline;
        let stays_empty = new.node.is_empty_map_or_null() && (old.node.is_map() || path.is_empty());
        if is_empty && !stays_empty {
            self.take_over(old, path);
            self.claim_subtree(new, path);
            let edits = self.syntax.replace(old, new, None)?;
            self.queue_edits(path, edits);
            return Ok(());
        }

        let old_parents = [old.parents, &[old.node]].concat();
        let new_parents = [new.parents, &[new.node]].concat();
        let mut seen_ids = BTreeSet::new();
        for node in new.node.members() {
            let new = NodeInText { node, parents: &new_parents, ..new };
            if !seen_ids.insert(&node.id) {
                return Err(ManagedError::Doubled { text: MergeInput::Fragment, line: new.line() });
            }

            let mut found = old.node.members().iter().filter(|member| member.id == node.id);
            path.push(node.name.clone());
            match (found.next(), found.next()) {
                (_, Some(second)) => {
                    return Err(ManagedError::Doubled {
                        text: MergeInput::Target,
                        line: old.with_node(second).line(),
                    });
                }
                (Some(node), None) => {
                    let existing = NodeInText { node, parents: &old_parents, ..old };
                    self.merge_key(existing, new, path)?;
                }
                (None, None) => {
                    self.claim_subtree(new, path);
                    // An implicit table of TOML exists only through the headers below it, as `a` in `[a.b]`.
                    // It needs a header for this key, and that header is the engine's.
                    if old.node.form == NodeForm::Implicit && new.node.form == NodeForm::Inline {
                        self.claims.keys.extend(path.split_last().map(|(_, table)| table.to_vec()));
                    }
                    let edits = self.syntax.add(old, new)?;
                    self.queue_edits(path, edits);
                }
            }
            self.record_one_value_map(new, path);
            path.pop();
        }
        Ok(())
    }

    /// Merges a key that both the target and the fragment have.
    fn merge_key(
        &mut self,
        old: NodeInText<'_>,
        new: NodeInText<'_>,
        path: &mut Vec<String>,
    ) -> Result<(), ManagedError> {
        let other_kind = || ManagedError::OtherKind { line: old.line() };
        if new.node.is_map() && (self.is_merged_by_member(new) || self.is_merged_by_member(old)) {
            // A YAML alias shares its members with its anchor, so they can't be edited here.
            if old.node.form == NodeForm::Alias {
                let mut wanted = new.node.members().iter();
                let has_all =
                    wanted.all(|new| old.node.member(&new.id).is_some_and(|old| old.has_same_meaning(new)));
                return if has_all { Ok(()) } else { Err(ManagedError::Anchor { line: old.line() }) };
            }
            if old.node.is_map() || old.node.is_empty_map_or_null() {
                return self.merge_map(old, new, path);
            }
            if self.syntax.lets_maps_replace_values() {
                self.take_over(old, path);
            } else if !self.claims.keys.contains(path) || self.claims.taken.texts.contains_key(path) {
                // Only a value that the engine added may become a map. One that it took over could not be
                // restored.
                return Err(other_kind());
            }
            self.claim_subtree(new, path);
        } else if self.is_merged_by_member(old) && !old.node.is_empty_map_or_null() {
            return Err(other_kind());
        }

        self.take_over(old, path);
        if !self.syntax.has_same_value(old, new) {
            let edits = self.syntax.replace(old, new, self.claims.taken.texts.get(path))?;
            self.queue_edits(path, edits);
        }
        Ok(())
    }

    fn unedited_settings(&self, root: &TextNode) -> Vec<Setting> {
        let mut settings = flatten(root);
        let is_within_edit = |path: &[String]| {
            (0..=path.len()).any(|end| path.get(..end).is_some_and(|above| self.edited.contains(above)))
        };
        settings
            .retain(|setting| !has_descendant(&self.edited, &setting.path) && !is_within_edit(&setting.path));
        settings.sort();
        settings
    }

    /// If the file has YAML aliases, they are the likely reason why an edit changed other keys.
    fn anchor_error_or(&self, text: &str, root: &TextNode, otherwise: ManagedError) -> ManagedError {
        fn first_alias(node: &TextNode) -> Option<usize> {
            if node.form == NodeForm::Alias {
                return Some(node.value.start);
            }
            node.children().iter().find_map(first_alias)
        }

        match first_alias(root) {
            Some(at) if !self.edited.is_empty() => ManagedError::Anchor { line: text.line_number(at) },
            _ => otherwise,
        }
    }
}
