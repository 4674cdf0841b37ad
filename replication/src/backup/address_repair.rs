//! Repairs the file in which `addresses` remembers the backups of a log.

use std::collections::BTreeSet;
use std::path::Path;

use super::store::{LocalStore, Store, StoreError};

const FILE_NAME: &str = "backups.json";

/// Replaces a corrupt file by one with the entries that can still be read. Returns a warning for
/// the operator if it has done so.
pub(crate) fn repair_known_backups(directory: &Path) -> Result<Option<String>, StoreError> {
    let store = LocalStore::new(directory);
    let Some((json, _)) = store.get(FILE_NAME)? else { return Ok(None) };
    let Err(fault) = serde_json::from_slice::<BTreeSet<String>>(&json) else { return Ok(None) };

    let intact = intact_entries(&json);
    let json =
        serde_json::to_vec(&intact).map_err(|error| StoreError::new("write", FILE_NAME, error))?;
    store.put(FILE_NAME, json)?;
    Ok(Some(format!(
        "{} was corrupt ({fault}), and was rewritten with its {} readable entries. This node may \
         have forgotten earlier backups: when you erase records, check those backups yourself",
        directory.join(FILE_NAME).display(),
        intact.len()
    )))
}

/// The complete strings in corrupt JSON that begin with a lineage.
fn intact_entries(json: &[u8]) -> BTreeSet<String> {
    let quotes = (0..json.len()).filter(|at| json[*at] == b'"');
    let strings = quotes.filter_map(|at| {
        serde_json::Deserializer::from_slice(&json[at..]).into_iter::<String>().next()?.ok()
    });
    let has_lineage = |entry: &String| {
        entry.split_once(' ').is_some_and(|(lineage, _)| u128::from_str_radix(lineage, 16).is_ok())
    };
    strings.filter(has_lineage).collect()
}
