//! Selects servers by their rows in the inventory, for selectors such as `row.role=db`. An instance uses this through
//! `forecast/selection.rs`, and `diff --rules` uses it with the rules that it previews.
//!
//! A server's row is looked up as in its preflight check. A server without a row matches no selector of a column,
//! and one whose row can't be read is reported instead of being selected.

use futures::StreamExt as _;
use futures::future::BoxFuture;
use quartermaster_proto::helper::{HelperInput, VerifiedMachine};

use super::{AT_ONCE, PreflightInput, PreflightSettings, RowSelectionPort};
use crate::model::{SelectedServers, SelectionError, Selectors};
use crate::rules::columns::{ColumnReader, ColumnSearch, InventoryRow};
use crate::rules::needs_inventory_rpc;

/// A selection in progress, to which servers are added in batches.
pub(super) struct RowSelection<'a> {
    settings: &'a PreflightSettings,
    selectors: &'a Selectors,
    reader: ColumnReader,
    /// An HTTP inventory has no list of columns, so they are searched in the rows that it returns. `None` until there
    /// is one.
    columns: Option<ColumnSearch>,
    selected: SelectedServers,
}

impl RowSelectionPort for RowSelection<'_> {
    fn needs_facts(&self) -> bool {
        self.reader.key_references().into_iter().any(needs_inventory_rpc)
    }

    fn add<'a>(&'a mut self, inputs: &'a [PreflightInput]) -> BoxFuture<'a, ()> {
        Box::pin(self.look_up(inputs))
    }

    fn finish(self: Box<Self>) -> Result<SelectedServers, SelectionError> {
        self.columns.map_or(Ok(()), ColumnSearch::finish)?;
        Ok(self.selected)
    }
}

impl<'a> RowSelection<'a> {
    pub(super) async fn begin(
        settings: &'a PreflightSettings,
        selectors: &'a Selectors,
    ) -> Result<Self, SelectionError> {
        let rules = settings.rules.as_ref().ok_or(SelectionError::NoInventory)?;
        let reader = rules.column_reader(selectors).await?;
        Ok(Self { settings, selectors, reader, columns: None, selected: SelectedServers::default() })
    }

    async fn look_up(&mut self, inputs: &[PreflightInput]) {
        let lookups: Vec<_> = inputs.iter().map(|input| self.row_of(input)).collect();
        let rows: Vec<_> = futures::stream::iter(lookups).buffered(AT_ONCE).collect().await;

        for (PreflightInput { host, .. }, row) in inputs.iter().zip(rows) {
            if let Ok(Some(row)) = &row
                && self.reader.is_over_http()
            {
                self.columns.get_or_insert_with(|| ColumnSearch::new(self.selectors)).add(row);
            }

            match row.and_then(|row| row.map_or(Ok(false), |row| row.matches(self.selectors))) {
                Ok(true) => {
                    self.selected.hosts.insert(host.clone());
                }
                Ok(false) => {}
                Err(error) => {
                    self.selected.unreadable.insert(host.clone(), error);
                }
            }
        }
    }

    async fn row_of(&self, input: &PreflightInput) -> Result<Option<InventoryRow>, String> {
        let input = self
            .key_input(input)
            .ok_or("`lookup.key` reads something that is not known about this server")?;
        self.reader.row(&input).await
    }

    /// What the lookup key is computed from. `None` if a part that it reads is not known.
    fn key_input(&self, PreflightInput { host, snapshot, .. }: &PreflightInput) -> Option<HelperInput> {
        let references = self.reader.key_references();
        let reads_machine = references.iter().any(|reference| reference.below("machine").is_some());
        let reads_report = references.iter().any(|reference| {
            reference.below("server").is_some() && reference.to_string() != "server.identity"
        });

        let sealed = snapshot.as_ref().filter(|_| reads_machine || reads_report);
        let stored = match sealed.and_then(|sealed| self.settings.keys.open(host, sealed)) {
            Some(snapshot) if self.needs_facts() && !snapshot.has_facts() => return None,
            Some(snapshot) => HelperInput { jwt: snapshot.claims(), ..snapshot.input.clone() },
            None if reads_report => return None,
            None => HelperInput::default(),
        };

        // An operator may have changed the labels since the snapshot was taken.
        let binding = self.settings.admission.as_ref().map(|(_, binding_of)| binding_of(host));
        let binding = binding.filter(|binding| binding.key.is_some() || !binding.labels.is_empty());
        let machine = binding
            .map(|binding| VerifiedMachine::new(binding.key, binding.labels))
            .or_else(|| stored.machine.clone());

        (machine.is_some() || !reads_machine).then(|| HelperInput {
            identity: host.to_string(),
            machine,
            ..stored
        })
    }
}
