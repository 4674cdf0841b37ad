# shellcheck shell=bash
# The examples of cli/docs/reference/durable-streams.md.

cairnlog serve --dir my-log 2>server.log &
eventually cairnlog ready
url=http://127.0.0.1:7480/v1/stream json='Content-Type: application/json'

run leases

# An idempotent producer.
curl -sf -X PUT -H "$json" $url/orders
for status in 200 204; do
    equal "$(curl -s -w '%{http_code}' -H "$json" -d '"fig"' \
        -H 'Producer-Id: shop-1' -H 'Producer-Epoch: 1' -H 'Producer-Seq: 0' $url/orders)" $status
done

# A branch.
curl -sf -X PUT -H 'Stream-Forked-From: /v1/stream/orders' $url/draft
curl -sf -H "$json" -d '"kiwi"' $url/draft
equal "$(curl -s $url/draft)" '["fig","kiwi"]'
equal "$(curl -s $url/orders)" '["fig"]'
