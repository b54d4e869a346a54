//! Evaluates an operator's selectors on the servers of this instance, for `hosts`, `diff` and `reprovision`.
//!
//! Networks and labels are compared first, so that the inventory is only asked about the remaining servers. Rows are
//! looked up anew for each request. Only the later pages of a list reuse the result of its first page, because an HTTP
//! inventory would otherwise be asked about the whole fleet for every page.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use quartermaster_proto::choria::Identity;
use tokio::time::{Instant, timeout};

use super::port::{PreflightInput, PreflightPort};
use super::{BATCH, Forecaster};
use crate::model::{NetworkName, SelectedServers, SelectionError, SelectorKey, Selectors};

/// The time for looking up the rows of one request.
// limit: a request for `hosts`, `diff` or `reprovision`: {} seconds to look up the rows for selectors
pub const ROW_LOOKUPS_WITHIN: Duration = Duration::from_secs(60);
/// How long a result waits for the request for the next page.
const NEXT_PAGE_WITHIN: Duration = Duration::from_secs(100);
/// Maximum number of results that are kept for further pages.
const MAX_KEPT: usize = 4;

struct KeptSelection {
    selectors: Selectors,
    /// Changes with the rules and an inventory file.
    inputs_version: String,
    examined: BTreeSet<Identity>,
    selected: SelectedServers,
    used_at: Instant,
}

/// The latest selections by column, the oldest first.
#[derive(Default)]
pub(super) struct KeptSelections(VecDeque<KeptSelection>);

impl KeptSelections {
    /// Removes the selection with these selectors, and returns it unless it has expired.
    fn take(&mut self, selectors: &Selectors) -> Option<KeptSelection> {
        self.0.retain(|kept| kept.used_at.elapsed() < NEXT_PAGE_WITHIN);
        self.0.remove(self.0.iter().position(|kept| kept.selectors == *selectors)?)
    }

    fn keep(&mut self, selection: KeptSelection) {
        self.0.retain(|kept| kept.selectors != selection.selectors);
        self.0.push_back(KeptSelection { used_at: Instant::now(), ..selection });
        if self.0.len() > MAX_KEPT {
            self.0.pop_front();
        }
    }
}

impl Forecaster {
    /// Those of the `candidates` that match all selectors.
    pub async fn select(
        &self,
        selectors: &Selectors,
        mut candidates: BTreeSet<Identity>,
        is_later_page: bool,
    ) -> Result<SelectedServers, SelectionError> {
        self.check_networks_and_labels(selectors)?;
        if selectors.all().iter().any(|selector| selector.column().is_none()) {
            candidates.retain(|host| self.matches_network_and_labels(selectors, host));
        }
        if !selectors.has_columns() {
            return Ok(SelectedServers { hosts: candidates, ..SelectedServers::default() });
        }

        let checker = self.preflight_checker().ok_or(SelectionError::NoInventory)?;
        let inputs_version = checker.refresh_inputs_version().await;
        let kept = self.selections.lock().take(selectors);
        let kept = kept.filter(|kept| {
            is_later_page && kept.inputs_version == inputs_version && candidates.is_subset(&kept.examined)
        });

        let selection = if let Some(kept) = kept {
            kept
        } else {
            let lookups = timeout(ROW_LOOKUPS_WITHIN, self.select_by_row(checker, selectors, &candidates));
            let selected = lookups.await.map_err(|_| too_slow(candidates.len()))??;
            let (selectors, examined) = (selectors.clone(), candidates.clone());
            KeptSelection { selectors, inputs_version, examined, selected, used_at: Instant::now() }
        };

        let mut selected = selection.selected.clone();
        selected.limit_to(&candidates);
        self.selections.lock().keep(selection);
        Ok(selected)
    }

    fn check_networks_and_labels(&self, selectors: &Selectors) -> Result<(), SelectionError> {
        for selector in selectors.all() {
            match &selector.key {
                SelectorKey::Network => {
                    let known = self.network_names();
                    if !known.contains(&selector.value) {
                        return Err(SelectionError::UnknownNetwork { name: selector.value.clone(), known });
                    }
                }
                // A server without the label matches `!=VALUE` and an empty `=`, so a typing mistake would select the whole fleet.
                SelectorKey::Label(name) if selector.is_negated != selector.value.is_empty() => {
                    let hosts = self.store.names(|_| true);
                    if !hosts.iter().any(|host| self.labels_of(host).contains_key(name)) {
                        return Err(SelectionError::UnknownLabel(name.clone()));
                    }
                }
                SelectorKey::Label(_) | SelectorKey::Column(_) => {}
            }
        }
        Ok(())
    }

    /// The declared networks, and removed ones that servers are still recorded in.
    fn network_names(&self) -> Vec<String> {
        let mut names: BTreeSet<_> = self.settings.directory.names().cloned().collect();
        names.extend(self.store.lock().records.servers_by_network().keys().cloned());
        names.into_iter().map(String::from).collect()
    }

    fn labels_of(&self, host: &Identity) -> std::collections::BTreeMap<String, String> {
        self.store.admissions().map_or_default(|admissions| admissions.binding(host).labels)
    }

    fn matches_network_and_labels(&self, selectors: &Selectors, host: &Identity) -> bool {
        let labels = self.labels_of(host);
        let state = self.store.lock();
        let network = state.records.get(host).and_then(|record| state.networks.of(record));
        selectors.match_network_and_labels(network.map(NetworkName::as_str), &labels)
    }

    async fn select_by_row(
        &self,
        checker: &dyn PreflightPort,
        selectors: &Selectors,
        hosts: &BTreeSet<Identity>,
    ) -> Result<SelectedServers, SelectionError> {
        let mut selection = checker.row_selection(selectors).await?;
        let snapshots = self.store.snapshots();

        for batch in Vec::from_iter(hosts).chunks(BATCH) {
            // A server that was never configured may have the snapshot of a failed or deferred attempt.
            let snapshot = |host| snapshots.sealed(host).or_else(|| snapshots.recent(host));
            let mut inputs: Vec<_> = batch
                .iter()
                .map(|&host| PreflightInput { host: host.clone(), snapshot: snapshot(host), term: None })
                .collect();

            if selection.needs_facts() {
                let (loaded, without_facts) = self.load_facts(inputs).await;
                inputs =
                    loaded.into_iter().chain(without_facts.into_iter().map(|(input, _)| input)).collect();
            }
            selection.add(&inputs).await;
            // Lookups in a file never wait, and would keep other tasks from running.
            tokio::task::yield_now().await;
        }
        selection.finish()
    }
}

fn too_slow(servers: usize) -> SelectionError {
    SelectionError::InventoryUnavailable(format!(
        "looking up {servers} servers takes longer than {} s, so narrow them down with a pattern, a network or a label",
        ROW_LOOKUPS_WITHIN.as_secs()
    ))
}
