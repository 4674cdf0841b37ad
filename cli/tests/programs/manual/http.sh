# shellcheck shell=bash
# The examples of cli/docs/use/http.md.

cairnlog serve --dir my-log 2>server.log &
eventually cairnlog ready
url=http://127.0.0.1:7480/v1

# status CURL_ARGUMENTS...: prints the status of a response.
status() {
    curl -s -o /dev/null -w '%{http_code}' "$@"
}

run create-a-stream
equal "$(status -X PUT $url/streams/cart)" 200
equal "$(status "$url/streams/cart/records?seq_num=0")" 416
run append-records
run read-records
equal "$(status $url/streams/cart/records)" 416
VARIES='^id: [0-9,]+' run follow-a-stream
run retry-safely
equal "$(curl -s $url/streams/cart/records/tail | jq .tail.seq_num)" 3
run append-to-several-streams
VARIES='"after":"[^"]+"' run read-all-streams-with-a-prefix
run list-configure-and-delete-streams
equal "$(status $url/streams/orders%2F17)" 404

# Statements of reference/http.md and reference/s2.md, which have no examples.
equal "$(status $url/streams -d '{"stream": "readings"}')" 201
equal "$(curl -s "$url/streams?limit=1" | jq .has_more)" true
equal "$(curl -s "$url/streams/cart/records?seq_num=first" | jq -r .code)" bad_query

equal "$(status $url/streams/readings/records -d '{"records": [
    {"headers": [["cairnlog-key", "cellar"]], "timestamp": 2000, "body": "11.5"},
    {"timestamp": 1000, "tombstone": true},
    {"headers": [["", "fence"]], "body": "writer-2"}]}')" 200
equal "$(curl -s "$url/streams/readings/records?timestamp=2000" | jq '.records | length')" 3
equal "$(curl -s "$url/log/records?prefix=readings" | jq -c '.records | map([.key, .timestamp, .client_timestamp, .tombstone])')" \
    '[["cellar",2000,2000,null],[null,2000,1000,true]]'
equal "$(curl -s $url/streams/readings/records -d '{"records": [{"body": "12.0"}], "fencing_token": "writer-1"}')" \
    '{"fencing_token_mismatch":"writer-2"}'

curl -s -o claim.json $url/log/claim -d '{"consumer": "checkout", "stream": "cart"}'
equal "$(jq -c '[.attempt, .commit.from, .commit.to]' claim.json)" '[1,1,3]'
equal "$(curl -s $url/log/claim -d "$(jq '{renew: .commit, seconds: 60}' claim.json)")" '{"records":[]}'

equal "$(status $url/basins -d '{"basin": "web-shop", "config": {
    "create_stream_on_append": true, "default_stream_config": {"retention_policy": {"age": 3600}}}}')" 201
equal "$(status -H 's2-basin: web-shop' $url/streams/visits/records -d '{"records": [{"body": "/home"}]}')" 200
equal "$(curl -s $url/streams/web-shop%2Fvisits | jq .retention_policy.age)" 3600
equal "$(status -X DELETE $url/basins/web-shop)" 202
