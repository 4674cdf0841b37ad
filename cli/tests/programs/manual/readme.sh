# shellcheck shell=bash
# The examples of README.md.

elsewhere run-it.1 .ci/deep
VARIES='[0-9]+ (acknowledged|ms)|node [0-9]' run run-it.2

run use-it.1
run use-it.2
run_rust use-it.3 readme_client
equal "$(cairnlog read --stream fruit --from 2)" "a plum"
run_rust use-it.4 readme_engine
equal "$(env -u CAIRNLOG_SERVER cairnlog read --dir my-log)" "deposit 100"
