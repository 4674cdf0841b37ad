//! What the operator must do after a command has started a new history of the log: `restore`,
//! `rollback` and `promote --force`.

use crate::output::print_message;

/// Tells the operator to restart the clients that cannot notice the new history by themselves.
pub(super) fn advise_client_restart() {
    print_message(
        "restart Kafka's clients and programs that use S2's SDKs before the log gets new records: \
         they cannot tell that its history has changed, and would skip records",
    );
}
