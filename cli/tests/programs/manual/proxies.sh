# shellcheck shell=bash
# The examples of cli/docs/advanced/proxies.md.

elsewhere configure-nginx cli/tests/clients/routes.rs
elsewhere configure-haproxy cli/tests/clients/routes.rs
