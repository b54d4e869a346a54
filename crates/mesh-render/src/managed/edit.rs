//! The merge by path, for every format with keys. A [`Syntax`] reads a text and makes single edits; this file
//! decides which.
//!
//! The engine claims each key of the fragment that it sets in the target. If the key existed, it *takes* it
//! and keeps the old text, to *give it back* when the key is *stale*: no longer in the fragment. A map is
//! either a *branch*, whose members are merged one by one, or a *whole*, which counts as one value. A
//! *vacant* node is null or an empty map.
//!
//! Edits are made in rounds, and the text is read again after each. So the result is only accepted if the
//! format's reader finds the wanted values in it, and all others unchanged.

use std::collections::BTreeSet;

use super::node::{NodeForm, TextNode};
use super::settings::{Setting, flatten};
use super::text::{SpanEdit, SpanEdits, Spans as _};
use super::{FileClaims, Keys, ManagedError, MergeInput, OldText};

/// The maximum number of rounds for adding and replacing.
const ROUNDS: usize = 4;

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

    /// A node below this one, for reading its text.
    pub(super) const fn at(&self, node: &'a TextNode) -> Self {
        Self { node, ..*self }
    }
}

pub(super) type Edited = Result<Vec<SpanEdit>, ManagedError>;

/// Reads and edits one format. `old` and `ours` are nodes of the target; `new` is a node of the fragment.
pub(super) trait Syntax {
    /// The name for messages.
    fn name(&self) -> &'static str;

    /// Returns the root.
    fn read(&self, whose: MergeInput, text: &str) -> Result<TextNode, ManagedError>;

    /// The [`TextNode::id`] of a name at this depth, from 0. It is the same for all spellings of a key.
    fn id(&self, _depth: usize, name: &str) -> String {
        name.to_owned()
    }

    /// True for a map that counts as one value.
    fn is_whole(&self, _map: NodeInText<'_>) -> bool {
        false
    }

    /// True if a map may take the place of a plain value or a list of the file.
    fn lets_maps_replace_values(&self) -> bool {
        false
    }

    fn is_same(&self, old: NodeInText<'_>, new: NodeInText<'_>) -> bool {
        old.node.means(new.node)
    }

    /// Adds `new`, with all below it, to a map.
    fn add(&self, map: NodeInText<'_>, new: NodeInText<'_>) -> Edited;

    /// `taken` is the key's text before the engine first changed it.
    fn replace(&self, old: NodeInText<'_>, new: NodeInText<'_>, taken: Option<&OldText>) -> Edited;

    /// What `restore` needs to give this key back.
    fn save_original(&self, old: NodeInText<'_>) -> OldText;

    fn restore(&self, ours: NodeInText<'_>, old: &OldText) -> Edited;

    fn remove(&self, ours: NodeInText<'_>) -> Vec<SpanEdit>;

    /// True if a map that the engine created has nothing of others in it.
    fn is_unused(&self, map: NodeInText<'_>) -> bool {
        map.node.is_vacant()
    }
}

/// The nodes from the root to the end of a path, as far as they exist.
fn follow<'n>(syntax: &dyn Syntax, root: &'n TextNode, path: &[String]) -> Vec<&'n TextNode> {
    let mut nodes = vec![root];
    for (depth, name) in path.iter().enumerate() {
        let parent = nodes.last().filter(|node| node.form != NodeForm::Alias);
        let Some(node) = parent.and_then(|node| node.member(&syntax.id(depth, name))) else { break };
        nodes.push(node);
    }
    nodes
}

/// The node at the end of `path`, if [`follow`] got that far.
fn placed<'a>(text: &'a str, nodes: &'a [&'a TextNode], path: &[String]) -> Option<NodeInText<'a>> {
    let (node, parents) = nodes.split_last()?;
    if parents.len() != path.len() {
        return None;
    }
    Some(NodeInText { text, node, parents })
}

fn has_below(keys: &Keys, path: &[String]) -> bool {
    // The keys are sorted, so one below the path is the first after the path itself.
    keys.range(path.to_vec()..).take(2).any(|key| key.len() > path.len() && key.starts_with(path))
}

struct Merging<'a> {
    syntax: &'a dyn Syntax,
    /// The keys of the last merge.
    before: Keys,
    claims: FileClaims,
    /// The IDs of the paths that were edited.
    edited: Keys,
    edits: SpanEdits,
}

/// Returns the new text and the engine's claims on it.
pub(super) fn merge(
    syntax: &dyn Syntax,
    target: &str,
    fragment: &str,
    before: &FileClaims,
) -> Result<(String, FileClaims), ManagedError> {
    let wanted = syntax.read(MergeInput::Fragment, fragment)?;
    let wanted = NodeInText { text: fragment, node: &wanted, parents: &[] };
    let first = syntax.read(MergeInput::Target, target)?;
    if !wanted.node.is_map() || !(first.is_map() || first.is_vacant()) {
        let text = if wanted.node.is_map() { MergeInput::Target } else { MergeInput::Fragment };
        return Err(ManagedError::Unreadable {
            text,
            format: syntax.name(),
            detail: "its root is not a mapping",
            line: 1,
        });
    }

    let mut merging = Merging::new(syntax, wanted.node, before);
    let broken = || ManagedError::Broken { format: syntax.name() };
    let mut text = target.to_owned();
    // The root of the edited text; `None` until there is an edit.
    let mut root = None;
    let mut stale = merging.stale(wanted);
    let mut rounds = 0;

    // All stale keys are given back first. Then the fragment is merged until that changes nothing more.
    loop {
        let node = root.as_ref().unwrap_or(&first);
        if stale.is_empty() {
            merging.merge_map(NodeInText { text: &text, node, parents: &[] }, wanted, &mut Vec::new())?;
            if merging.edits.is_empty() {
                break;
            }
            rounds += 1;
            if rounds > ROUNDS {
                return Err(broken());
            }
        } else {
            merging.give_back(&text, node, &mut stale)?;
        }

        text = std::mem::take(&mut merging.edits).apply(&text);
        root = Some(
            syntax.read(MergeInput::Target, &text).map_err(|_| merging.blame(target, &first, broken()))?,
        );
    }

    let has_changed_others = root.is_some_and(|root| merging.others(&first) != merging.others(&root));
    if has_changed_others {
        return Err(merging.blame(target, &first, broken()));
    }
    Ok((text, merging.claims))
}

impl<'a> Merging<'a> {
    fn new(syntax: &'a dyn Syntax, wanted: &TextNode, before: &FileClaims) -> Self {
        // A key that the template now spells differently is still the same.
        let respelled = |path: &Vec<String>| {
            let known = follow(syntax, wanted, path).into_iter().skip(1).map(|node| &node.name);
            let mut new: Vec<String> = known.cloned().collect();
            new.extend(path.iter().skip(new.len()).cloned());
            new
        };

        let mut claims = before.clone();
        claims.keys = before.keys.iter().map(respelled).collect();
        claims.taken.texts =
            before.taken.texts.iter().map(|(path, old)| (respelled(path), old.clone())).collect();
        Self { syntax, before: claims.keys.clone(), claims, edited: Keys::new(), edits: SpanEdits::default() }
    }

    fn is_branch(&self, node: NodeInText<'_>) -> bool {
        node.node.is_map() && (node.parents.is_empty() || !self.syntax.is_whole(node))
    }

    /// The engine's keys that the fragment no longer has, or has as another kind.
    fn stale(&self, wanted: NodeInText<'_>) -> Keys {
        let is_stale = |path: &&Vec<String>| {
            let nodes = follow(self.syntax, wanted.node, path);
            let Some(new) = placed(wanted.text, &nodes, path) else { return true };
            if new.node.is_map() {
                // A fragment always has a root, so that is stale when it is empty.
                path.is_empty() && new.node.is_vacant()
            } else {
                // The key is no map now, so it is stale if it was one.
                path.is_empty() || has_below(&self.before, path)
            }
        };
        self.before.iter().filter(is_stale).cloned().collect()
    }

    /// Adds the edits of a key to this round. Returns false if they overlap with others and have to wait.
    fn edit(&mut self, path: &[String], edits: Vec<SpanEdit>) -> bool {
        if !edits.is_empty() {
            self.edited
                .insert(path.iter().enumerate().map(|(depth, name)| self.syntax.id(depth, name)).collect());
        }
        self.edits.add(edits)
    }

    /// Restores or removes the deepest of the stale keys.
    fn give_back(&mut self, text: &str, root: &TextNode, stale: &mut Keys) -> Result<(), ManagedError> {
        let deepest: Vec<Vec<String>> =
            stale.iter().filter(|path| !has_below(stale, path)).cloned().collect();
        for path in deepest {
            let nodes = follow(self.syntax, root, &path);
            let edits = match placed(text, &nodes, &path) {
                Some(ours) if self.is_only_ours(ours, &path) => match self.claims.taken.texts.get(&path) {
                    Some(old) => self.syntax.restore(ours, old)?,
                    None => self.syntax.remove(ours),
                },
                _ => Vec::new(),
            };

            let is_accepted = self.edit(&path, edits);
            if is_accepted {
                self.claims.keys.remove(&path);
                self.claims.taken.texts.remove(&path);
                self.claims.taken.wholes.remove(&path);
                stale.remove(&path);
            }
        }
        Ok(())
    }

    /// Whether the key can be given back without losing what others have put below it.
    fn is_only_ours(&self, ours: NodeInText<'_>, path: &[String]) -> bool {
        let is_container = has_below(&self.before, path)
            || (self.is_branch(ours) && !self.claims.taken.wholes.contains(path));
        !is_container || self.syntax.is_unused(ours)
    }

    /// Claims a key of the file, and keeps its text unless it is the engine's own.
    fn take(&mut self, old: NodeInText<'_>, path: &[String]) {
        // A claimed key without claims below it was written as a whole, such as `a = {b = 1}` in TOML. A
        // program may since have saved it with a line for each member. Those members are still the engine's
        // own, so they have no old text to give back.
        let is_in_whole = (1..path.len()).filter_map(|end| path.get(..end)).any(|above| {
            self.before.contains(above) && !has_below(&self.before, above) && old.inline_parent().is_none()
        });

        let is_new_claim = self.claims.keys.insert(path.to_vec());
        if is_new_claim && !is_in_whole {
            self.claims.taken.texts.insert(path.to_vec(), self.syntax.save_original(old));
        }
    }

    /// Remembers a claimed map that is one value, so that `is_only_ours` doesn't later take its members for
    /// those of others.
    fn note_whole(&mut self, new: NodeInText<'_>, path: &[String]) {
        if new.node.is_map() && !self.is_branch(new) && self.claims.keys.contains(path) {
            self.claims.taken.wholes.insert(path.to_vec());
        }
    }

    /// Claims a key that is added, with all below it.
    fn claim(&mut self, new: NodeInText<'_>, path: &mut Vec<String>) {
        self.claims.keys.insert(path.clone());
        self.note_whole(new, path);
        if self.is_branch(new) {
            let parents = [new.parents, &[new.node]].concat();
            for node in new.node.members() {
                path.push(node.name.clone());
                self.claim(NodeInText { node, parents: &parents, ..new }, path);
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
        let is_empty = old.node.is_vacant() && old.node.form == NodeForm::Inline;
        let stays_empty = new.node.is_vacant() && (old.node.is_map() || path.is_empty());
        if is_empty && !stays_empty {
            self.take(old, path);
            self.claim(new, path);
            let edits = self.syntax.replace(old, new, None)?;
            self.edit(path, edits);
            return Ok(());
        }

        let old_parents = [old.parents, &[old.node]].concat();
        let new_parents = [new.parents, &[new.node]].concat();
        let mut seen = BTreeSet::new();
        for node in new.node.members() {
            let new = NodeInText { node, parents: &new_parents, ..new };
            if !seen.insert(&node.id) {
                return Err(ManagedError::Doubled { text: MergeInput::Fragment, line: new.line() });
            }

            let mut found = old.node.members().iter().filter(|member| member.id == node.id);
            path.push(node.name.clone());
            match (found.next(), found.next()) {
                (_, Some(second)) => {
                    return Err(ManagedError::Doubled {
                        text: MergeInput::Target,
                        line: old.at(second).line(),
                    });
                }
                (Some(node), None) => {
                    let existing = NodeInText { node, parents: &old_parents, ..old };
                    self.merge_key(existing, new, path)?;
                }
                (None, None) => {
                    self.claim(new, path);
                    // An implicit table of TOML exists only through the headers below it, as `a` in `[a.b]`.
                    // It needs a header for this key, and that header is the engine's.
                    if old.node.form == NodeForm::Implicit && new.node.form == NodeForm::Inline {
                        self.claims.keys.extend(path.split_last().map(|(_, table)| table.to_vec()));
                    }
                    let edits = self.syntax.add(old, new)?;
                    self.edit(path, edits);
                }
            }
            self.note_whole(new, path);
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
        if new.node.is_map() && (self.is_branch(new) || self.is_branch(old)) {
            // A YAML alias shares its members with its anchor, so they can't be edited here.
            if old.node.form == NodeForm::Alias {
                let mut wanted = new.node.members().iter();
                let has_all = wanted.all(|new| old.node.member(&new.id).is_some_and(|old| old.means(new)));
                return if has_all { Ok(()) } else { Err(ManagedError::Anchor { line: old.line() }) };
            }
            if old.node.is_map() || old.node.is_vacant() {
                return self.merge_map(old, new, path);
            }
            if self.syntax.lets_maps_replace_values() {
                self.take(old, path);
            } else if !self.claims.keys.contains(path) || self.claims.taken.texts.contains_key(path) {
                // Only the engine's own value becomes a map. One that it took over could not be given back.
                return Err(other_kind());
            }
            self.claim(new, path);
        } else if self.is_branch(old) && !old.node.is_vacant() {
            return Err(other_kind());
        }

        self.take(old, path);
        if !self.syntax.is_same(old, new) {
            let edits = self.syntax.replace(old, new, self.claims.taken.texts.get(path))?;
            self.edit(path, edits);
        }
        Ok(())
    }

    /// The settings that no edit was meant to change.
    fn others(&self, root: &TextNode) -> Vec<Setting> {
        let mut settings = flatten(root);
        let is_within_edit = |path: &[String]| {
            (0..=path.len()).any(|end| path.get(..end).is_some_and(|above| self.edited.contains(above)))
        };
        settings.retain(|setting| !has_below(&self.edited, &setting.path) && !is_within_edit(&setting.path));
        settings.sort();
        settings
    }

    /// In a file with aliases, they are the likely reason why an edit reaches other keys.
    fn blame(&self, text: &str, root: &TextNode, otherwise: ManagedError) -> ManagedError {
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
