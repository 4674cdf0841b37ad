# shellcheck shell=bash
# The examples of cli/docs/kafka.md.

needs kcat kcat

stop_server() {
    kill %%
    wait %%
}

run start
run topics-and-streams
stop_server

eval "exec $(code containers-and-clusters) &"
eventually cairnlog ready
[[ $(kcat -b 127.0.0.1:9092 -L) == *"broker 1 at localhost:9092"* ]]
[[ $(curl -s http://127.0.0.1:7480/status | jq -c .advertised.kafka) == '["localhost:9092","cairnlog:19092"]' ]]
stop_server

run access
stop_server
