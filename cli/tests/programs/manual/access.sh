# shellcheck shell=bash
# The examples of cli/docs/run/access.md.

# shellcheck source=cli/tests/programs/manual/remote.sh
source "$CLONE/cli/tests/programs/manual/remote.sh"
start_production

# all_respond TOKEN_FILE CODE
all_respond() {
    for node in 1 2 3; do eventually responds $node "$1" orders%2Feu "$2"; done
}

run create-a-token.1
run create-a-token.2
run rotate-a-token.1
all_respond mailer-2.token 200
all_respond mailer.token 200
responds 1 mailer.token payments 403
run rotate-a-token.2
grep -q ' mailer ' <(output rotate-a-token.2)

run revoke-a-token
all_respond mailer.token 401
all_respond mailer-2.token 200

cp -r tls old-tls
run renew-certificates
if cmp --quiet {tls,old-tls}/node-1/cert.pem; then fail "the certificate is the old one"; fi
for node in 1 2 3; do cmp tls/node-$node/cert.pem "$machines/$node/etc/tls/cert.pem"; done
# A restart saves the wait for the reload.
ssh root@10.0.0.1 'systemctl restart cairnlog'
all_respond mailer-2.token 200
cairnlog status
