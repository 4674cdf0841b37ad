# shellcheck shell=bash
# The examples of cli/docs/advanced/kubernetes.md. .ci/chart reads them from the page.

for section in install-the-chart change-settings-or-the-image replace-a-lost-volume renew-certificates; do
    elsewhere $section .ci/chart
done
